// The view "Map": the findings, the picture of the gateways and their machines, the details of one, and the controller's events.

import { call, Disconnected, latestOnly, messageOf } from "./api.js";
import { actionButtons, inviteAction, openObject } from "./changes.js";
import { gatewayDetails } from "./details.js";
import { grouped, html, labelled, notices, set, svg, sync, write } from "./dom.js";
import { drawing, SHAPES } from "./drawing.js";
import { findings } from "./findings.js";
import { MACHINE_SHAPES, total } from "./machines.js";
import { amend, link } from "./route.js";
import { reportAge } from "./status.js";

/**
 * @param {About} about
 * @param {() => Feed | null} feed
 * @returns {View}
 */
export function mapView(about, feed) {
  /** @type {MapData | null} */
  let data = null;
  let selected = 0;
  const latest = latestOnly();
  const picture = drawing(select, (machine) => openObject(about, "machines", { object: { ...machine }, cells: [] }));
  const details = gatewayDetails(about, () => {
    select(0);
    picture.element.focus();
  });

  const find = html("input", { type: "search", placeholder: "name, address or state", oninput: highlight });
  const search = html("form", { role: "search", onsubmit: selectNextFound }, labelled("Find a gateway", find));
  const counts = Object.entries(SHAPES).map(([condition, d]) => {
    const mark = svg("svg", { viewBox: "-14 -14 28 28", class: `gateway ${condition}` }, svg("path", { d }));
    const text = html("span");
    return { condition, text, item: html("li", {}, mark, text) };
  });
  const machineCounts = Object.entries(MACHINE_SHAPES).map(([state, d]) => {
    const mark = svg("svg", { viewBox: "-10 -10 20 20", class: state }, svg("path", { d }));
    const text = html("a", { href: link("lists", { of: "machines", filter: `state=${state}` }) });
    return { state: /** @type {MachineState} */ (state), text, item: html("li", {}, mark, text) };
  });
  const machineTools = html(
    "div",
    { class: "tools", hidden: true },
    ...actionButtons(about, [inviteAction()]),
    html("ul", { class: "legend" }, html("li", {}, "Machines:"), ...machineCounts.map(({ item }) => item)),
  );
  const button = (/** @type {string} */ text, /** @type {string} */ label, /** @type {() => void} */ onclick) =>
    html("button", { type: "button", "aria-label": label, onclick }, text);
  const tools = html(
    "div",
    { class: "tools" },
    search,
    button("+", "Zoom in", () => picture.zoom(2)),
    button("−", "Zoom out", () => picture.zoom(1 / 2)),
    button("All", "All gateways", picture.fit),
    html("ul", { class: "legend" }, ...counts.map(({ item }) => item)),
  );
  const status = findings();
  const warnings = html("div");
  const events = html("ol", { class: "events", tabindex: 0, "aria-labelledby": "events" });
  const element = html(
    "div",
    { class: "map" },
    html("h1", { class: "unseen" }, "Map"),
    html("div", {}, status.element, tools, machineTools, warnings, picture.element),
    details.element,
    html("div", {}, html("h2", { id: "events" }, "Events"), events),
  );

  /** @param {string} text */
  function matches(text) {
    return text.toLowerCase().includes(find.value.trim().toLowerCase());
  }

  /** @param {Site} site */
  function isFound({ id, name, address, public_addresses, condition }) {
    return `${id}` === find.value.trim() || matches([name, address, ...public_addresses, condition].join(" "));
  }

  function highlight() {
    picture.highlight(selected, isFound, matches);
  }

  /** @param {Event} event */
  function selectNextFound(event) {
    event.preventDefault();
    const found = data?.sites.filter(isFound) ?? [];
    const next = found.find((site) => site.id > selected) ?? found[0];
    if (next) select(next.id);
  }

  /** @param {number} id */
  function select(id) {
    selected = id;
    amend({ gateway: id });
    highlight();
    showDetails("recent");
    // On a narrow screen the details are below the map.
    details.element.firstElementChild?.scrollIntoView({ block: "nearest" });
  }

  /** @param {Freshness} freshness */
  function showDetails(freshness) {
    const site = data?.sites.find(({ id }) => id === selected);
    return details.show(site, freshness);
  }

  /**
   * @param {boolean} outline
   * @param {Freshness} freshness
   */
  async function load(outline, freshness) {
    try {
      const answer = await latest(call("map", { outline, freshness }));
      if (!answer || !element.isConnected) return;
      data = answer;
    } catch (error) {
      if (error instanceof Disconnected) throw error;
      return notices(warnings, [messageOf(error)]);
    }
    reportAge(data.age);
    set(element, { "aria-busy": `${data.outline}` });
    notices(warnings, data.warnings);
    for (const { condition, text } of counts) {
      write(text, `${grouped(data.sites.filter((site) => site.condition === condition).length)} ${condition}`);
    }
    showMachineCounts(data);
    picture.update(data);
  }

  /** @param {MapData} data */
  function showMachineCounts({ sites, outline }) {
    machineTools.hidden = outline || !sites.some((site) => site.public_addresses.length || total(site.machines));
    for (const { state, text } of machineCounts) {
      write(text, `${grouped(sites.reduce((sum, site) => sum + site.machines[state], 0))} ${state}`);
    }
  }

  function showEvents() {
    const create = () => html("li", {}, html("time"), html("span"));
    sync(events, feed()?.events ?? [], create, ({ children: [time, text] }, event) => {
      write(time, new Date(event.at_ms).toTimeString().slice(0, 8));
      write(text, event.text);
    });
  }

  return {
    element,
    close: picture.close,
    async show(parameters) {
      selected = Number(parameters.get("gateway"));
      showEvents();
      status.refresh();
      if (!data) await load(true, "recent");
      highlight();
      await load(false, "recent");
      await showDetails("recent");
    },
    async refresh() {
      showEvents();
      status.refresh();
      await load(false, "current");
      await showDetails("current");
    },
  };
}
