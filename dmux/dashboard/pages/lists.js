// The view "Lists": everything that `dmux get` shows.

import { actionButtons, inviteAction } from "./changes.js";
import { chartGroup } from "./charts.js";
import { html, labelled, notices, set, write } from "./dom.js";
import { amend, link } from "./route.js";
import { reportAge } from "./status.js";
import { table } from "./table.js";

const ROWS = 25;
/** Charts below each list. */
const CHARTS = new Map([
  ["switches", ["drops", "tables"]],
  ["ports", ["packets"]],
  ["members", ["shares"]],
  ["metalinks", ["metalinks"]],
]);

/**
 * @param {About} about
 * @returns {View}
 */
export function listsView(about) {
  /** @type {RowSelection} */
  let selection = { resource: "", limit: ROWS };
  const [title, help, warnings] = [html("h1"), html("p", { class: "quiet" }), html("div")];
  const filter = html("input", {
    type: "search",
    placeholder: "words, or column=value",
    oninput: () => change({ filter: filter.value }),
  });
  const wide = html("input", { type: "checkbox", onchange: () => change({ wide: wide.checked }) });
  const gateway = html("input", {
    type: "number",
    min: 1,
    max: 65535,
    oninput: () => change({ gateway: gateway.value }),
  });
  const gatewayField = labelled("Only gateway", gateway);
  const turn = (/** @type {number} */ pages) => () =>
    change({ offset: Math.max(0, (selection.offset ?? 0) + pages * ROWS) });
  const previous = html("button", { type: "button", onclick: turn(-1) }, "Previous");
  const next = html("button", { type: "button", onclick: turn(1) }, "Next");
  const rows = table(about, {
    name: "List",
    sort: (column) => change({ sort: column, descending: column === selection.sort && !selection.descending }),
  });
  const charts = chartGroup(about);
  const links = about.resources.map(({ name }) => html("a", { href: link("lists", { of: name }) }, name));
  const [invite] = actionButtons(about, [inviteAction()]);
  const tools = [labelled("Filter", filter), gatewayField, labelled("More columns", wide), previous, next, invite];
  const element = html(
    "div",
    { class: "lists" },
    html("nav", { "aria-label": "Lists" }, ...links),
    html("div", {}, title, help, html("div", { class: "tools" }, ...tools), warnings, rows.element, charts.element),
  );

  /** @param {import("./route.js").Parameters} changes */
  function change(changes) {
    select(amend({ offset: 0, ...changes }));
    load("recent");
  }

  /** @param {URLSearchParams} parameters */
  function select(parameters) {
    const resource = about.resources.find(({ name }) => name === parameters.get("of")) ?? about.resources[0];
    const number = (/** @type {string} */ name) => Math.max(0, Number.parseInt(parameters.get(name) ?? "", 10) || 0);
    selection = {
      resource: resource.name,
      gateway: Math.min(65535, number("gateway")),
      filter: parameters.get("filter") ?? "",
      sort: parameters.get("sort") ?? "",
      descending: parameters.has("descending"),
      wide: parameters.has("wide"),
      offset: number("offset"),
      limit: ROWS,
    };
    return resource;
  }

  /** @param {Freshness} freshness */
  async function load(freshness) {
    const page = await rows.load(selection, freshness);
    if (!page || !element.isConnected) return;
    selection.offset = page.offset;
    reportAge(page.age);
    notices(warnings, page.warnings);
    // Not `disabled`, which would take the focus away.
    set(previous, { "aria-disabled": `${page.offset === 0}` });
    set(next, { "aria-disabled": `${page.offset + ROWS >= page.matched}` });
  }

  return {
    element,
    close: charts.close,
    async show(parameters) {
      const resource = select(parameters);
      write(title, resource.name);
      write(help, resource.help.replace(/; `-o wide`.*/, ""));
      for (const a of links) set(a, { "aria-current": a.textContent === resource.name && "page" });
      [filter.value, wide.checked, gateway.value] = [
        selection.filter ?? "",
        !!selection.wide,
        `${selection.gateway || ""}`,
      ];
      // Only this list can be too long to be read whole.
      gatewayField.hidden = resource.name !== "latencies";
      invite.hidden = !["machines", "invitations"].includes(resource.name);
      notices(warnings, []);
      reportAge(null);
      await Promise.all([load("recent"), charts.show(CHARTS.get(resource.name) ?? [])]);
    },
    async refresh() {
      charts.refresh();
      await load("current");
    },
  };
}
