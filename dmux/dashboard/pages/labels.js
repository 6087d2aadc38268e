// The texts of the map, and their places. No text covers another text or a mark. Pure.
//
// Each gateway has a caption of three parts, which never cover each other:
//
//      laptop ●   ● server     the fan of its machines
//              \ /
//               ●
//            berlin            its name
//          2 routers           its summary
//
// On a small map, `spread` of layout.js makes room for all captions. On a large map, a part without room is left out.

import { counted, grouped, milliseconds } from "./dom.js";
import { overlap } from "./layout.js";
import { MACHINE_NAME_GAP, machineSummary, total } from "./machines.js";

/** Height of a line of text, and the part of it above the baseline, px. */
export const LINE = { height: 16, ascent: 12 };
/** Baseline of a gateway's name below its mark, px. The lines of the summary follow. */
export const NAME_BASELINE = 33;
/** Half the size of a gateway's mark with the ring of the selection, and of a machine's mark, px. */
const MARK_RADIUS = { gateway: 19, machine: 8 };
/** Maximum widths of names, px. */
const MAX_NAME_WIDTH = { gateway: 180, machine: 120 };
/** Free room at each end of a text, px. */
const PADDING = 4;
/** Place of a fan's lowest mark on the right, and the step to the mark above it, px. */
const FAN = { first: { x: 30, y: -38 }, step: { x: -5, y: -20 } };
/** The least room that a caption takes, so that gateways stay in place when their summaries arrive, px. */
const MIN_EXTENT = { left: -75, right: 75, top: -MARK_RADIUS.gateway, bottom: 56 };
/** Places along a link at which its round trip is tried, the best first. */
const ALONG_LINK = [0.5, 0.42, 0.58, 0.34, 0.66, 0.26, 0.74, 0.18, 0.82];

/** @typedef {(text: string, isBold?: boolean) => number} Measure the width of a text, px */

/**
 * The texts of a gateway. Places and boxes are relative to its mark.
 * @typedef {object} Caption
 * @property {string} name
 * @property {string[]} summary
 * @property {Spoke[]} fan
 * @property {{name: Box, summary: Box[], fan: Box[], unnamedFan: Box[]}} boxes
 */

/**
 * Lines below a gateway's name.
 * @param {Site} site
 */
function summaryOf(site) {
  const objects = [counted(site.routers, "router")];
  if (site.groups) objects.push(counted(site.groups, "group"));
  if (site.access_links) objects.push(counted(site.access_links, "LAN"));
  const sessions = site.neighbours ? `, BGP ${site.established}/${site.neighbours}` : "";
  const isAnnouncing = site.announcement && site.announcement !== "not configured";
  const announcement = isAnnouncing ? site.announcement + sessions : "";
  return [objects.join(" · "), site.public_addresses[0], announcement, machineSummary(site.machines)].filter(Boolean);
}

/**
 * Cuts out the middle of a text until it fits, because similar names often differ only at their end.
 * @param {string} text
 * @param {number} width px
 * @param {Measure} measure
 */
function shortened(text, width, measure) {
  const letters = [...text];
  let result = text;
  for (let kept = letters.length - 1; kept >= 2 && measure(result) > width; kept--) {
    const tail = Math.ceil(kept / 3);
    result = `${letters.slice(0, kept - tail).join("")}…${letters.slice(-tail).join("")}`;
  }
  return result;
}

/**
 * The box of a centred text.
 * @param {number} width px
 * @param {number} baseline px
 * @returns {Box}
 */
function textBox(width, baseline) {
  const top = baseline - LINE.ascent;
  return { left: -width / 2 - PADDING, right: width / 2 + PADDING, top, bottom: top + LINE.height };
}

/**
 * @param {Box} box
 * @param {Point} by
 * @returns {Box}
 */
function moved({ left, right, top, bottom }, { x, y }) {
  return { left: left + x, right: right + x, top: top + y, bottom: bottom + y };
}

/**
 * The machines of a gateway, in rows of two above it. Each name has its row's outer side to itself.
 * @param {Machines} machines
 * @param {number} width of the picture, px
 * @param {Measure} measure
 * @returns {Spoke[]}
 */
function fanOf(machines, width, measure) {
  /** @type {{mark?: MachineMark, label: string}[]} */
  const items = machines.marks.map((mark) => ({ mark, label: mark.machine.name }));
  const others = total(machines) - items.length;
  if (others) items.push({ label: `${grouped(others)} more` });

  return items.map(({ mark, label }, n) => {
    const row = Math.floor(n / 2);
    const side = n % 2 ? 1 : -1;
    const distance = FAN.first.x + row * FAN.step.x;
    const room = Math.min(MAX_NAME_WIDTH.machine, width / 2 - distance - MACHINE_NAME_GAP - PADDING);
    return { mark, label: shortened(label, room, measure), x: side * distance, y: FAN.first.y + row * FAN.step.y };
  });
}

/**
 * The box of a machine's mark and name. It reaches to the middle of the fan, so that no text lies on the fan's lines.
 * @param {Point} spoke
 * @param {number} nameWidth px
 * @returns {Box}
 */
function spokeBox({ x, y }, nameWidth) {
  const end = x + Math.sign(x) * (MACHINE_NAME_GAP + nameWidth + PADDING);
  const radius = MARK_RADIUS.machine;
  return { left: Math.min(0, end), right: Math.max(0, end), top: y - radius, bottom: y + radius };
}

/**
 * The caption of a gateway, no wider than the picture.
 * @param {Site} site
 * @param {boolean} hasSummary
 * @param {number} width of the picture, px
 * @param {Measure} measure
 * @returns {Caption}
 */
export function captionOf(site, hasSummary, width, measure) {
  const room = width - 2 * PADDING;
  const name = shortened(site.name, Math.min(MAX_NAME_WIDTH.gateway, room), (text) => measure(text, true));
  const summary = hasSummary ? summaryOf(site).map((line) => shortened(line, room, measure)) : [];
  const fan = fanOf(site.machines, width, measure);

  const boxes = {
    name: textBox(measure(name, true), NAME_BASELINE),
    summary: summary.map((line, n) => textBox(measure(line), NAME_BASELINE + (n + 1) * LINE.height)),
    fan: fan.map((spoke) => spokeBox(spoke, measure(spoke.label))),
    unnamedFan: fan.filter((spoke) => spoke.mark).map((spoke) => spokeBox(spoke, 0)),
  };
  return { name, summary, fan, boxes };
}

/**
 * The box around a gateway's mark and its whole caption.
 * @param {Caption} caption
 * @returns {Box}
 */
export function extentOf({ boxes }) {
  const all = [MIN_EXTENT, boxes.name, ...boxes.summary, ...boxes.fan];
  return {
    left: Math.min(...all.map((box) => box.left)),
    right: Math.max(...all.map((box) => box.right)),
    top: Math.min(...all.map((box) => box.top)),
    bottom: Math.max(...all.map((box) => box.bottom)),
  };
}

/**
 * Chooses the texts that have room: first all names, then summaries, then machines, and round trips last.
 * @param {{site: Site, at: Point, caption: Caption}[]} gateways
 * @param {{from: Point, to: Point, rtt_us: number}[]} links
 * @param {Measure} measure
 * @returns {{gateways: LabelledGateway[], roundTrips: (Point & {text: string})[], backdrops: Box[]}}
 *   `backdrops` are the boxes of the captions, which hide the links behind them
 */
export function placeLabels(gateways, links, measure) {
  const radius = MARK_RADIUS.gateway;
  const taken = gateways.map(({ at }) => moved({ left: -radius, right: radius, top: -radius, bottom: radius }, at));

  /**
   * Takes the room of all these boxes if it is free.
   * @param {Box[]} boxes
   * @param {Point} at
   */
  function claim(boxes, at) {
    const wanted = boxes.map((box) => moved(box, at));
    if (wanted.some((box) => taken.some((other) => overlap(box, other)))) return false;
    taken.push(...wanted);
    return true;
  }

  /** @type {LabelledGateway[]} */
  const labelled = gateways.map(({ site, at }) => ({ site, at, lines: [], fan: [] }));
  for (const [n, { at, caption }] of gateways.entries()) {
    if (claim([caption.boxes.name], at)) labelled[n].lines.push(caption.name);
  }
  for (const [n, { at, caption }] of gateways.entries()) {
    const hasName = labelled[n].lines.length > 0;
    if (hasName && claim(caption.boxes.summary, at)) labelled[n].lines.push(...caption.summary);
  }
  for (const [n, { at, caption }] of gateways.entries()) {
    if (claim(caption.boxes.fan, at)) labelled[n].fan = caption.fan;
    else if (claim(caption.boxes.unnamedFan, at)) {
      labelled[n].fan = caption.fan.filter((spoke) => spoke.mark).map((spoke) => ({ ...spoke, label: "" }));
    }
  }
  const backdrops = taken.slice(gateways.length);

  const roundTrips = [];
  for (const { from, to, rtt_us } of links) {
    const text = milliseconds(rtt_us);
    // The middle of the text is on the link.
    const baseline = LINE.ascent - LINE.height / 2;
    const box = textBox(measure(text), baseline);
    for (const part of ALONG_LINK) {
      const at = { x: Math.round(from.x + part * (to.x - from.x)), y: Math.round(from.y + part * (to.y - from.y)) };
      if (!claim([box], at)) continue;
      roundTrips.push({ text, x: at.x, y: at.y + baseline });
      break;
    }
  }
  return { gateways: labelled, roundTrips, backdrops };
}
