// The details of a gateway beside the map.

import { actionButtons, gatewayActions } from "./changes.js";
import { fill, html, notices, set, write } from "./dom.js";
import { total } from "./machines.js";
import { link } from "./route.js";
import { table } from "./table.js";

/** Maximum number of rows of each list. A link leads to the others. */
const MAX_ROWS = 5;
/** Title, list, its column with the gateway, and the columns that are shown. */
const SECTIONS = /** @type {const} */ ([
  ["Machines", "machines", "gateway", ["NAME", "GRANTS", "STATE"]],
  ["Announcement and BGP neighbours", "announcements", "gateway", ["PREFIXES", "STATE", "NEIGHBOUR", "BGP"]],
  ["Protocol routers", "routers", "gateway", ["NAME", "PROTOCOL", "ROUTER", "STATE"]],
  ["Members of anycast groups", "members", "gateway", ["GROUP", "MEMBER", "STATE", "NAME"]],
  ["Access LANs", "access-links", "gateway", ["LINK", "CAPACITY", "FREE", "METALINKS"]],
  ["Round trips", "latencies", "from", ["TO", "RTT", "LOSS", "SOURCE"]],
]);

/**
 * @param {About} about
 * @param {() => void} close
 */
export function gatewayDetails(about, close) {
  const [title, facts] = [html("h2", { id: "gateway", "aria-live": "polite" }), html("p", { class: "quiet" })];
  const [faults, actions] = [html("div"), html("div", { class: "tools" })];
  const sections = SECTIONS.map(([name, resource, key, columns]) => {
    const heading = html("a", {}, name);
    const rows = table(about, { name, columns });
    return { resource, key, heading, rows, element: html("section", {}, html("h3", {}, heading), rows.element) };
  });
  const element = html(
    "aside",
    { class: "panel", "aria-labelledby": "gateway", hidden: true },
    html("div", { class: "title" }, title, html("button", { type: "button", onclick: close }, "Close")),
    facts,
    faults,
    actions,
    ...sections.map((section) => section.element),
  );
  element.addEventListener("keydown", ({ key }) => key === "Escape" && close());
  let actionsFor = "";

  return {
    element,
    /**
     * @param {Site | undefined} site
     * @param {Freshness} freshness
     */
    async show(site, freshness) {
      element.hidden = !site;
      if (!site) return;
      write(title, `${site.name}: ${site.condition}`);
      const isInner = site.public_addresses.length > 0;
      const addresses = isInner ? `${site.public_addresses.join(", ")} (inner address: ${site.address})` : site.address;
      const own = `gateway ${site.id} · ${addresses} · controller: ${site.role || "unknown"}`;
      write(facts, site.peer ? `gateway of peer ${site.peer} · ${site.address}` : own);
      notices(faults, site.faults);
      // Buttons are replaced only if they change, because one may have the focus.
      if (actionsFor !== `${site.id} ${site.drained}`) {
        actionsFor = `${site.id} ${site.drained}`;
        const trace = html("a", { href: link("trace", { gateway: site.id }) }, "Trace a packet from here");
        fill(actions, ...(site.peer ? [] : [...actionButtons(about, gatewayActions(site.id, site.drained)), trace]));
      }
      /** @type {Record<string, number>} */
      const counts = {
        machines: total(site.machines),
        routers: site.routers,
        members: site.groups,
        "access-links": site.access_links,
      };
      const loads = sections.map(({ resource, key, heading, rows, element }) => {
        element.hidden = counts[resource] === 0 || (!!site.peer && resource !== "routers");
        if (element.hidden) return null;
        const filter = `${key}=${site.id}`;
        set(heading, { href: link("lists", { of: resource, filter }) });
        const sort = resource === "latencies" ? "RTT" : "";
        return rows.load({ resource, filter, sort, wide: resource === "machines", limit: MAX_ROWS }, freshness);
      });
      await Promise.all(loads);
    },
  };
}
