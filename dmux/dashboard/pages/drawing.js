// The picture of the map: marks and links, moved and zoomed by pointer and keyboard.

import { fill, html, set, svg, sync, write } from "./dom.js";
import { captionOf, extentOf, LINE, NAME_BASELINE, placeLabels } from "./labels.js";
import { bounds, layout, spread } from "./layout.js";
import { machineLayer, total } from "./machines.js";

/** Outline of each condition's mark around the current point, so that colour is not the only sign. */
export const SHAPES = {
  healthy: "m-10 0a10 10 0 1 0 20 0a10 10 0 1 0-20 0",
  degraded: "m0-12 12 21h-24z",
  down: "m-11-6 5-5 6 6 6-6 5 5-6 6 6 6-5 5-6-6-6 6-5-5 6-6z",
  drained: "m-9-9h18v18h-18z",
  unknown: "m0-12 12 12-12 12-12-12z",
};
/** Maximum number of gateways on a small map, which has room for all captions without zooming. */
const MAX_SMALL = 12;
/** Free room at the edges of a small map, px. */
const EDGE = 8;
/** Maximum zoom of a small map. */
const MAX_SMALL_ZOOM = 4;
/** Fonts of the texts, as in style.css. */
const FONTS = { plain: "12px system-ui, sans-serif", bold: "bold 13px system-ui, sans-serif" };
/** Widths of a grid cell from which marks have full size and names, and from which they have summaries, px. */
const NAMES_FROM = 56;
const SUMMARIES_FROM = 80;
/** Maximum width of a grid cell, px. */
const MAX_CELL = 320;
/** Room for labels around the outermost gateways of a large map, px. */
const MARGIN = { x: 90, top: 30, bottom: 70 };
/** The same with room for the fans of machines. */
const MARGIN_WITH_MACHINES = { x: 200, top: 135, bottom: 95 };
/** Movement from which a press is a drag, px. */
const DRAG_FROM = 4;
/** @type {Record<string, Point>} */
const ARROWS = {
  ArrowLeft: { x: -1, y: 0 },
  ArrowRight: { x: 1, y: 0 },
  ArrowUp: { x: 0, y: -1 },
  ArrowDown: { x: 0, y: 1 },
};

/** @returns {import("./labels.js").Measure} */
function textMeasure() {
  const [plain, bold] = [FONTS.plain, FONTS.bold].map((font) => {
    const context = /** @type {CanvasRenderingContext2D} */ (html("canvas").getContext("2d"));
    context.font = font;
    return context;
  });
  return (text, isBold) => (isBold ? bold : plain).measureText(text).width;
}

const measure = textMeasure();

/** @param {Box} box */
function rectangle({ left, right, top, bottom }) {
  return `M${left} ${top}H${right}V${bottom}H${left}z`;
}

/**
 * Draws the map. Marks are elements of their own only while they are large enough for names; otherwise there is one
 * path for each condition, because a browser takes too long to move a thousand elements.
 * @param {(id: number) => void} select called for a click on a gateway, or an arrow key
 * @param {(machine: Machine) => void} open called for a click on a machine
 */
export function drawing(select, open) {
  const [measured, estimated] = [svg("path", { class: "link" }), svg("path", { class: "link estimated" })];
  const [roundTrips, small, marks] = [svg("g", { class: "round-trips" }), svg("g"), svg("g")];
  const backdrop = svg("path", { class: "backdrop" });
  const ring = svg("circle", { class: "ring", r: 17 });
  const machines = machineLayer();
  const layers = [measured, estimated, backdrop, machines.element, roundTrips, ring, small, marks];
  const picture = svg("svg", { "aria-hidden": "true" }, ...layers);
  const label = "Map of the gateways. Arrow keys select a gateway; plus and minus zoom.";
  // The picture grows if a small map needs more room. The frame keeps the height that the window suggests.
  const frame = html("div", { class: "frame" });
  const attributes = { class: "drawing", tabindex: 0, role: "application", "aria-label": label };
  const element = html("div", attributes, frame, picture);

  /** @type {MapData | null} */
  let data = null;
  /** @type {Map<number, Point>} places in the grid */
  let cells = new Map();
  /** @type {Map<number, Point>} the same on a large map; a small map has cells of one pixel */
  let places = new Map();
  let isSmall = true;
  let layoutKey = "";
  let drawnContent = "";
  let selected = 0;
  /** @type {(site: Site) => boolean} */
  let isFound = () => true;
  /** @type {(text: string) => boolean} */
  let matches = () => true;
  let margin = MARGIN;
  /** Size of the picture, px. */
  let size = { x: 0, y: 0 };
  /** The cell in the middle of the picture, and the zoom beyond a picture of all gateways. */
  let camera = { x: 0, y: 0, zoom: 1 };
  let whole = { x: 0, y: 0, width: 0, height: 0 };

  /** Fits the places to the data and to the size of the frame. */
  function arrange() {
    if (!data?.sites.length || !frame.clientWidth) return;
    const { sites, outline } = data;
    isSmall = sites.length <= MAX_SMALL;
    size = { x: frame.clientWidth, y: frame.clientHeight };

    if (isSmall) {
      const width = size.x - 2 * EDGE;
      const extents = new Map(sites.map((site) => [site.id, extentOf(captionOf(site, !outline, width, measure))]));
      const arranged = spread(cells, extents, width, size.y - 2 * EDGE);
      places = arranged.places;
      whole = { x: width / 2, y: arranged.height / 2, width, height: arranged.height };
      size.y = arranged.height + 2 * EDGE;
    } else {
      places = cells;
      const { left, top, width, height } = bounds([...places.values()]);
      whole = { x: left + width / 2, y: top + height / 2, width, height };
    }
    element.style.height = `${size.y}px`;

    if (camera.zoom === 1) fit();
    else draw();
  }

  /** Size of a cell, px. */
  function cell() {
    if (isSmall) return { x: camera.zoom, y: camera.zoom };
    const x = Math.max(1, size.x - 2 * Math.min(margin.x, size.x / 4.5)) / (whole.width || 1);
    const y = Math.max(1, size.y - margin.top - margin.bottom) / (whole.height || 1);
    return { x: Math.min(MAX_CELL, x * camera.zoom), y: Math.min(MAX_CELL / 2, y * camera.zoom) };
  }

  /** @returns {Map<number, Point>} places in the picture, px */
  function project() {
    const { x, y } = cell();
    const middle = { x: size.x / 2, y: (isSmall ? size.y : size.y + margin.top - margin.bottom) / 2 };
    const pixels = (/** @type {Point} */ p) => ({
      x: Math.round(middle.x + (p.x - camera.x) * x),
      y: Math.round(middle.y + (p.y - camera.y) * y),
    });
    return new Map([...places].map(([id, place]) => [id, pixels(place)]));
  }

  /** @param {Point | undefined} p */
  const isVisible = (p) => !!p && p.x > -NAMES_FROM && p.x < size.x + NAMES_FROM && p.y > -60 && p.y < size.y + 20;

  function draw() {
    if (!data || !size.x) return;
    const [at, { x: width }] = [project(), cell()];
    const place = (/** @type {number} */ id) => at.get(id) ?? { x: 0, y: 0 };
    const sites = data.sites.filter((site) => isVisible(at.get(site.id)));
    const hasNames = isSmall || width >= NAMES_FROM;
    const hasSummaries = isSmall || width >= SUMMARIES_FROM;
    const links = data.links.filter(({ from, to }) => at.has(from) && at.has(to));
    const shown = links.filter(({ from, to }) => isVisible(at.get(from)) || isVisible(at.get(to)));
    const line = (/** @type {Link} */ { from, to }) =>
      `M${place(from).x} ${place(from).y} ${place(to).x} ${place(to).y}`;
    const down = new Set(data.sites.filter((site) => site.condition === "down").map((site) => site.id));
    const isDashed = (/** @type {Link} */ link) => link.estimated || down.has(link.from) || down.has(link.to);
    const lines = (/** @type {boolean} */ kind) => shown.filter((link) => isDashed(link) === kind).map(line);
    set(measured, { d: lines(false).join("") });
    set(estimated, { d: lines(true).join("") });

    const isDetailed = hasSummaries && !data.outline;
    const captioned = (hasNames ? sites : []).map((site) => ({
      site,
      at: place(site.id),
      caption: captionOf(site, isDetailed, size.x - 2 * EDGE, measure),
    }));
    const timed = (hasSummaries ? shown : []).map(({ from, to, rtt_us }) => ({
      from: place(from),
      to: place(to),
      rtt_us,
    }));
    const labels = placeLabels(captioned, timed, measure);
    set(backdrop, { d: labels.backdrops.map(rectangle).join("") });
    sync(
      roundTrips,
      labels.roundTrips,
      () => svg("text"),
      (label, { x, y, text }) => write(set(label, { x, y }), text),
    );
    machines.draw(labels.gateways, matches);
    drawMarks(labels.gateways);
    drawSmallMarks(hasNames ? [] : sites, place, Math.max(0.25, Math.min(1, width / 36)));
    set(ring, { cx: place(selected).x, cy: place(selected).y, visibility: !at.has(selected) && "hidden" });
  }

  /** @param {LabelledGateway[]} gateways */
  function drawMarks(gateways) {
    const create = () => svg("g", {}, svg("path"), svg("g"));
    const createLine = (/** @type {number} */ n) => svg("text", { y: NAME_BASELINE + n * LINE.height });
    sync(marks, gateways, create, (mark, { site, at, lines }) => {
      const kind = `gateway ${site.condition}${isFound(site) ? "" : " faint"}`;
      set(mark, { class: kind, transform: `translate(${at.x} ${at.y})`, "data-id": site.id });
      const [shape, texts] = mark.children;
      set(shape, { d: SHAPES[site.condition] });
      sync(texts, lines, createLine, write);
    });
  }

  /**
   * @param {Site[]} sites
   * @param {(id: number) => Point} place
   * @param {number} scale
   */
  function drawSmallMarks(sites, place, scale) {
    /** @type {Map<string, {size: number, d: string}>} */
    const paths = new Map();
    for (const site of sites) {
      const kind = `gateway ${site.condition}${isFound(site) ? "" : " faint"}`;
      // Faults are larger, so that one among a thousand gateways is seen.
      const size = ["down", "degraded"].includes(site.condition) ? Math.max(scale, 0.6) : scale;
      const { x, y } = place(site.id);
      const mark = `M${Math.round(x / size)} ${Math.round(y / size)}${SHAPES[site.condition]}`;
      paths.set(kind, { size, d: (paths.get(kind)?.d ?? "") + mark });
    }
    const bySize = [...paths].sort(([, a], [, b]) => a.size - b.size);
    const group = (/** @type {(typeof bySize)[0]} */ [kind, { size, d }]) =>
      svg("g", { class: kind, transform: `scale(${size})` }, svg("path", { d }));
    fill(small, ...bySize.map(group));
  }

  /**
   * @param {number} factor
   * @param {Point} around the point that stays in place, px from the middle
   */
  function zoom(factor, around = { x: 0, y: 0 }) {
    const before = cell();
    const isLargest = isSmall ? camera.zoom >= MAX_SMALL_ZOOM : before.x >= MAX_CELL && before.y >= MAX_CELL / 2;
    if (factor > 1 && isLargest) return;
    camera.zoom = Math.max(1, camera.zoom * factor);
    const after = cell();
    camera.x += around.x / before.x - around.x / after.x;
    camera.y += around.y / before.y - around.y / after.y;
    if (camera.zoom === 1) fit();
    else draw();
  }

  function fit() {
    camera = { x: whole.x, y: whole.y, zoom: 1 };
    draw();
  }

  /**
   * Selects the gateway with the lowest cost, if that is finite.
   * @param {(place: Point, id: number) => number} cost
   */
  function selectBest(cost) {
    let best = { id: 0, cost: Infinity };
    for (const [id, place] of project()) if (cost(place, id) < best.cost) best = { id, cost: cost(place, id) };
    if (best.id) select(best.id);
  }

  /** @param {MouseEvent} event */
  function pointOf({ clientX, clientY }) {
    const { left, top } = element.getBoundingClientRect();
    return { x: clientX - left, y: clientY - top };
  }

  element.addEventListener("keydown", (event) => {
    if (event.altKey || event.ctrlKey || event.metaKey) return;
    const [arrow, from] = [ARROWS[event.key], project().get(selected)];
    if (arrow && from) {
      selectBest(({ x, y }) => {
        const along = (x - from.x) * arrow.x + (y - from.y) * arrow.y;
        return along > 0 ? along + 2 * Math.abs((x - from.x) * arrow.y - (y - from.y) * arrow.x) : Infinity;
      });
    } else if (arrow || event.key === "Enter") selectBest((_, id) => (from ? Infinity : id));
    else if (["+", "=", "-"].includes(event.key)) zoom(event.key === "-" ? 1 / 2 : 2);
    else return;
    event.preventDefault();
  });

  /** @type {{last: Point, moved: number} | null} */
  let press = null;
  element.addEventListener("pointerdown", (event) => {
    if (event.button !== 0) return;
    press = { last: pointOf(event), moved: 0 };
    element.setPointerCapture(event.pointerId);
  });
  element.addEventListener("pointermove", (event) => {
    if (!press) return;
    const [now, { x, y }] = [pointOf(event), cell()];
    const [dx, dy] = [now.x - press.last.x, now.y - press.last.y];
    press = { last: now, moved: press.moved + Math.hypot(dx, dy) };
    camera = { ...camera, x: camera.x - dx / x, y: camera.y - dy / y };
    draw();
  });
  element.addEventListener("pointerup", (event) => {
    const pointer = pointOf(event);
    const isClick = press && press.moved < DRAG_FROM;
    const machine = isClick && machines.at(pointer);
    if (machine) open(machine);
    else if (isClick) {
      // Labels are below their marks.
      const isNear = (/** @type {Point} */ p) => Math.abs(pointer.x - p.x) < 50 && Math.abs(pointer.y - p.y - 20) < 45;
      selectBest((p) => (isNear(p) ? Math.hypot(pointer.x - p.x, pointer.y - p.y) : Infinity));
    }
    press = null;
  });
  element.addEventListener("pointercancel", () => {
    press = null;
  });
  element.addEventListener("wheel", (event) => {
    // A map that is shown whole lets the wheel scroll the page.
    if (event.deltaY > 0 && camera.zoom === 1) return;
    event.preventDefault();
    const { x, y } = pointOf(event);
    zoom(2 ** (-Math.max(-100, Math.min(100, event.deltaY)) / 200), { x: x - size.x / 2, y: y - size.y / 2 });
  });
  const resized = new ResizeObserver(arrange);
  resized.observe(frame);

  return {
    element,
    zoom,
    fit,
    close: () => resized.disconnect(),
    /** @param {MapData} next */
    update(next) {
      const content = JSON.stringify([next.outline, next.sites, next.links]);
      data = next;
      if (content === drawnContent) return;
      drawnContent = content;
      const hasMachines = next.sites.some((site) => site.public_addresses.length || total(site.machines));
      margin = hasMachines ? MARGIN_WITH_MACHINES : MARGIN;
      const ids = next.sites.map((site) => site.id);
      // Gateways move only if the network has changed, and not with each measurement.
      const known = [next.links.length, Object.keys(next.positions).length].map((n) => Math.ceil(Math.log2(n + 1)));
      const key = `${ids} ${known}`;
      if (key !== layoutKey && ids.length) {
        layoutKey = key;
        cells = layout(ids, next.links, next.positions);
        // The camera's place has another unit on the other kind of map.
        const staysSameKind = ids.length <= MAX_SMALL ? isSmall : !isSmall;
        if (!staysSameKind) camera.zoom = 1;
      }
      arrange();
    },
    /**
     * Marks a gateway, and moves it into the picture.
     * @param {number} id 0: none
     * @param {(site: Site) => boolean} found the others are faint
     * @param {(text: string) => boolean} matching the same for the description of a machine
     */
    highlight(id, found, matching) {
      const [place, at] = [places.get(id), project().get(id)];
      const isOutside = at && (at.x < 0 || at.x > size.x || at.y < 0 || at.y > size.y);
      if (id !== selected && place && isOutside) camera = { ...camera, ...place };
      [selected, isFound, matches] = [id, found, matching];
      draw();
    },
  };
}
