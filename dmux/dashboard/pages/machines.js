// The joined machines on the map: a fan of marks above each gateway.

import { counted, grouped, set, svg, sync, write } from "./dom.js";

/** Outline of each state's mark around the current point, so that colour is not the only sign. */
export const MACHINE_SHAPES = {
  connected: "m-6 0a6 6 0 1 0 12 0a6 6 0 1 0-12 0",
  silent: "m-6 0a6 6 0 1 0 12 0a6 6 0 1 0-12 0m2 0a4 4 0 1 1 8 0a4 4 0 1 1-8 0",
  revoked: "m-7-4 3-3 4 4 4-4 3 3-4 4 4 4-3 3-4-4-4 4-3-3 4-4z",
};
/** Distance from the middle of a mark to its name, px. */
export const MACHINE_NAME_GAP = 11;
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

/** @typedef {Spoke & {gateway: Point}} PlacedSpoke a spoke and its gateway, at their places in the picture */

/** The part of the picture with the machines. */
export function machineLayer() {
  const [tunnels, broken] = [svg("path", { class: "link" }), svg("path", { class: "link estimated" })];
  const marks = svg("g");
  /** @type {PlacedSpoke[]} */
  let spokes = [];

  /**
   * @param {SVGGElement} element
   * @param {PlacedSpoke} spoke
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
    set(text, { class: side < 0 ? "left" : "right", x: MACHINE_NAME_GAP * side, y: 4 });
    write(text, label);
  }

  return {
    element: svg("g", {}, tunnels, broken, marks),
    /**
     * @param {LabelledGateway[]} gateways
     * @param {(text: string) => boolean} isFound
     */
    draw(gateways, isFound) {
      spokes = gateways.flatMap(({ at, fan }) =>
        fan.map((spoke) => ({ ...spoke, gateway: at, x: at.x + spoke.x, y: at.y + spoke.y })),
      );

      const line = (/** @type {PlacedSpoke} */ { gateway, x, y }) => `M${gateway.x} ${gateway.y} ${x} ${y}`;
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
