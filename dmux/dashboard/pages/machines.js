// The joined machines on the map: a fan of marks above each gateway.

import { counted, grouped, set, svg, sync, write } from "./dom.js";

/** Outline of each state's mark around the current point, so that colour is not the only sign. */
export const MACHINE_SHAPES = {
  connected: "m-6 0a6 6 0 1 0 12 0a6 6 0 1 0-12 0",
  silent: "m-6 0a6 6 0 1 0 12 0a6 6 0 1 0-12 0m2 0a4 4 0 1 1 8 0a4 4 0 1 1-8 0",
  revoked: "m-7-4 3-3 4 4 4-4 3 3-4 4 4 4-3 3-4-4-4 4-3-3 4-4z",
};
/** Distance of machines from their gateway, px: the largest, the smallest with names, and the smallest at all. */
const RADIUS = { max: 100, named: 70, min: 28 };
/** Room for a name beside its mark, px. */
const NAME_WIDTH = 45;
/** Maximum length of a name on the map, in characters. */
const MAX_NAME = 16;
/** Distance from a mark within which a click selects it, px. */
const CLICK_WITHIN = 14;

/** @param {Machines} machines */
export function total({ connected, silent, revoked }) {
  return connected + silent + revoked;
}

/**
 * The numbers of a gateway's machines. Empty without any.
 * @param {Machines} machines
 */
export function machineSummary(machines) {
  if (!total(machines)) return "";
  const parts = [counted(total(machines), "machine")];
  if (machines.silent) parts.push(`${grouped(machines.silent)} silent`);
  if (machines.revoked) parts.push(`${grouped(machines.revoked)} revoked`);
  return parts.join(", ");
}

/**
 * A place in a fan. It has no mark if it stands for the machines that are not drawn.
 * @typedef {Point & {gateway: Point, mark?: MachineMark, label: string}} Spoke
 */

/**
 * The fan of one gateway. Pure.
 * @param {Machines} machines
 * @param {Point} gateway
 * @param {number} room half the distance to the nearest other gateway, px
 * @returns {Spoke[]}
 */
export function fan(machines, gateway, room) {
  const hasNames = room - NAME_WIDTH >= RADIUS.named;
  const radius = Math.min(RADIUS.max, hasNames ? room - NAME_WIDTH : room - 8);
  if (radius < RADIUS.min) return [];

  /** @type {{mark?: MachineMark, label: string}[]} */
  const items = machines.marks.map((mark) => ({ mark, label: hasNames ? shortened(mark.machine.name) : "" }));
  const others = total(machines) - items.length;
  if (others && hasNames) items.push({ label: `${grouped(others)} more` });

  // The gateway's own labels are below it, so its machines take the upper half of a circle, from left to right.
  return items.map((item, n) => {
    const angle = (Math.PI * (n + 0.5)) / items.length;
    const x = Math.round(gateway.x - radius * Math.cos(angle));
    const y = Math.round(gateway.y - radius * Math.sin(angle));
    return { ...item, gateway, x, y };
  });
}

/** @param {string} name */
function shortened(name) {
  return name.length > MAX_NAME ? `${name.slice(0, MAX_NAME - 1)}…` : name;
}

/** The part of the picture with the machines. */
export function machineLayer() {
  const [tunnels, broken] = [svg("path", { class: "link" }), svg("path", { class: "link estimated" })];
  const marks = svg("g");
  /** @type {Spoke[]} */
  let spokes = [];

  /**
   * @param {SVGGElement} element
   * @param {Spoke} spoke
   * @param {(text: string) => boolean} isFound
   */
  function drawSpoke(element, { x, y, gateway, mark, label }, isFound) {
    const isFaint = !isFound(mark ? `${mark.machine.name} ${mark.machine.address} ${mark.state}` : "");
    const kind = `${mark ? `machine ${mark.state}` : "others"}${isFaint ? " faint" : ""}`;
    set(element, { class: kind, transform: `translate(${x} ${y})`, "data-name": mark?.machine.name });

    const [shape, text] = element.children;
    set(shape, { d: mark && MACHINE_SHAPES[mark.state] });
    // Names point away from the gateway, so that they do not cover each other.
    const side = Math.sign(x - gateway.x);
    set(text, { class: ["left", "above", "right"][side + 1], x: 11 * side, y: side ? 4 : -12 });
    write(text, label);
  }

  return {
    element: svg("g", {}, tunnels, broken, marks),
    /**
     * @param {Site[]} sites the gateways whose machines are drawn
     * @param {Map<number, Point>} places of all gateways, px
     * @param {number} width of the picture, px
     * @param {(text: string) => boolean} isFound
     */
    draw(sites, places, width, isFound) {
      spokes = [];
      for (const { id, machines } of sites) {
        const own = places.get(id);
        if (!own || !total(machines)) continue;
        const others = [...places].filter(([other]) => other !== id);
        const nearest = Math.min(width, ...others.map(([, { x, y }]) => Math.hypot(x - own.x, y - own.y)));
        spokes.push(...fan(machines, own, nearest / 2));
      }

      const line = (/** @type {Spoke} */ { gateway, x, y }) => `M${gateway.x} ${gateway.y} ${x} ${y}`;
      const isUp = (/** @type {Spoke} */ { mark }) => !mark || mark.state === "connected";
      set(tunnels, { d: spokes.filter(isUp).map(line).join("") });
      const down = spokes.filter((spoke) => !isUp(spoke));
      set(broken, { d: down.map(line).join("") });
      const create = () => svg("g", {}, svg("path"), svg("text"));
      sync(marks, spokes, create, (element, spoke) => drawSpoke(element, spoke, isFound));
    },
    /**
     * The machine whose mark is at a point.
     * @param {Point} point px
     */
    at(point) {
      const distance = (/** @type {Spoke} */ { x, y }) => Math.hypot(x - point.x, y - point.y);
      const near = spokes.filter((spoke) => distance(spoke) < CLICK_WITHIN);
      return near.sort((a, b) => distance(a) - distance(b))[0]?.mark?.machine;
    },
  };
}
