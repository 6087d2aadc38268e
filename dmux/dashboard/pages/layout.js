// Places of the gateways on the map: distances follow the round trips, and no two gateways overlap. Pure.

/** Rounds of the stress minimisation (Zheng, Pawar and Goodman, "Graph Drawing by Stochastic Gradient Descent"). */
const ROUNDS = 30;
/** Maximum number of gateways to which the distances of all others are kept. */
const MAX_PIVOTS = 24;
/** Part of the grid's cells that gateways take. The free ones leave room for their true places. */
const DENSITY = 0.3;
/** Minimum number of cells of the grid. */
const MIN_CELLS = 20;
/** Added to each round trip, so that the jitter between gateways in one data centre does not shape the map, µs. */
const BASE_RTT_US = 5000;
/** Width below which a small map is drawn upright, px. */
const UPRIGHT_BELOW = 560;
/** Free room between the captions of two gateways, in which the round trip of their link fits, px. */
const GAP = { x: 16, y: 36 };

/** @typedef {[from: number, to: number, length: number]} Edge positions in the list of gateways, and a distance */

/**
 * Lengths of the shortest paths from one gateway (Bellman-Ford).
 * @param {number} count
 * @param {Edge[]} edges
 * @param {number} from
 */
function pathLengths(count, edges, from) {
  const lengths = new Float64Array(count).fill(Infinity);
  lengths[from] = 0;
  for (let changed = true; changed;) {
    changed = false;
    for (const edge of edges) {
      const [near, far] = lengths[edge[0]] < lengths[edge[1]] ? [edge[0], edge[1]] : [edge[1], edge[0]];
      if (lengths[near] + edge[2] < lengths[far]) {
        lengths[far] = lengths[near] + edge[2];
        changed = true;
      }
    }
  }
  return lengths;
}

/**
 * Places from the links alone.
 * @param {number} count
 * @param {Edge[]} edges
 * @returns {Point[]}
 */
function fromLinks(count, edges) {
  const longest = Math.max(1, ...edges.map(([, , length]) => length));
  const terms = [...edges];
  const pivots = Math.min(count, MAX_PIVOTS);
  for (let pivot = 0; pivot < pivots; pivot++) {
    const from = Math.floor((pivot * count) / pivots);
    pathLengths(count, edges, from).forEach((length, to) => {
      if (to !== from) terms.push([from, to, Number.isFinite(length) ? length : 1.5 * longest]);
    });
  }
  // A spiral by the golden angle: the same start for the same gateways, so that the picture is the same each time.
  const points = Array.from({ length: count }, (_, n) => {
    const radius = longest * Math.sqrt((n + 1) / count);
    return { x: radius * Math.cos(2.4 * n), y: radius * Math.sin(2.4 * n) };
  });
  for (let round = 0; round < ROUNDS; round++) {
    const step = 0.85 ** round;
    for (const term of terms) {
      const a = points[term[0]];
      const b = points[term[1]];
      const dx = a.x - b.x;
      const dy = a.y - b.y;
      const distance = Math.sqrt(dx * dx + dy * dy) || 1;
      const move = (step * (distance - term[2])) / (2 * distance);
      a.x -= move * dx;
      a.y -= move * dy;
      b.x += move * dx;
      b.y += move * dy;
    }
  }
  return points;
}

/**
 * Rotates points so that their longest extent is horizontal.
 * @param {Point[]} points
 */
function level(points) {
  const mean = (/** @type {(point: Point) => number} */ of) =>
    points.reduce((sum, p) => sum + of(p), 0) / points.length;
  const [cx, cy] = [mean((p) => p.x), mean((p) => p.y)];
  const covariance = mean((p) => (p.x - cx) * (p.y - cy));
  const excess = mean((p) => (p.x - cx) ** 2 - (p.y - cy) ** 2);
  const angle = Math.atan2(2 * covariance, excess) / 2;
  const [cos, sin] = [Math.cos(angle), Math.sin(angle)];
  return points.map(({ x, y }) => ({ x: x * cos + y * sin, y: y * cos - x * sin }));
}

/**
 * The smallest rectangle around points.
 * @param {Point[]} points
 */
export function bounds(points) {
  const [xs, ys] = [points.map((p) => p.x), points.map((p) => p.y)];
  const [left, top] = [Math.min(...xs), Math.min(...ys)];
  return { left, top, width: Math.max(...xs) - left, height: Math.max(...ys) - top };
}

/**
 * Moves each point to the nearest free cell of a grid.
 * @param {Point[]} points
 */
function onGrid(points) {
  const { left, top, width, height } = bounds(points);
  const columns = Math.sqrt(2 * Math.max(MIN_CELLS, points.length / DENSITY));
  const [scaleX, scaleY] = [columns / (width || 1), columns / 2 / Math.max(height, width / 4, 1)];
  /** @type {Set<number>} */
  const taken = new Set();
  // Directions in which cells are tried, at growing distances.
  const turn = Math.PI * (3 - Math.sqrt(5));
  return points.map((point) => {
    for (let n = 0; ; n++) {
      const x = Math.round((point.x - left) * scaleX + 0.5 * Math.sqrt(n) * Math.cos(turn * n));
      const y = Math.round((point.y - top) * scaleY + 0.5 * Math.sqrt(n) * Math.sin(turn * n));
      const cell = x * 65536 + y;
      if (!taken.has(cell)) {
        taken.add(cell);
        return { x, y };
      }
    }
  });
}

/**
 * Places by gateway id, in whole cells. On a large map they come from the network coordinates, because it has links
 * between near gateways only.
 * @param {number[]} ids
 * @param {Link[]} links
 * @param {Record<number, number[]>} positions
 * @returns {Map<number, Point>}
 */
export function layout(ids, links, positions) {
  const index = new Map(ids.map((id, n) => [id, n]));
  /** @type {Edge[]} */
  const edges = [];
  for (const { from, to, rtt_us } of links) {
    const [a, b] = [index.get(from), index.get(to)];
    // The root, because round trips that add up would put gateways on a line, where their links hide each other.
    if (a !== undefined && b !== undefined) edges.push([a, b, Math.sqrt(BASE_RTT_US + rtt_us)]);
  }
  const hasCoordinates = ids.length > MAX_PIVOTS && 2 * Object.keys(positions).length > ids.length;
  // A gateway without coordinates is placed beside a neighbour.
  const neighbour = (/** @type {number} */ id) => {
    const link = links.find(({ from, to }) => (from === id && positions[to]) || (to === id && positions[from]));
    return link ? (positions[link.from] ?? positions[link.to]) : [0, 0];
  };
  const points = hasCoordinates
    ? ids.map((id) => positions[id] ?? neighbour(id)).map(([x, y]) => ({ x, y }))
    : fromLinks(ids.length, edges);
  return new Map(onGrid(level(points)).map((point, n) => [ids[n], point]));
}

/**
 * @param {Box} a
 * @param {Box} b
 */
export function overlap(a, b) {
  return a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
}

/**
 * Places of a small map in pixels, at which no two gateways' captions overlap. The map gets as high as that requires.
 * @param {Map<number, Point>} cells places from `layout`
 * @param {Map<number, Box>} extents of the captions, each around its gateway and no wider than the map
 * @param {number} width px
 * @param {number} preferredHeight px
 * @returns {{places: Map<number, Point>, height: number}}
 */
export function spread(cells, extents, width, preferredHeight) {
  const { left, top, width: columns, height: rows } = bounds([...cells.values()]);
  const wanted = [...extents].map(([id, extent]) => {
    const cell = cells.get(id) ?? { x: left, y: top };
    const along = columns ? (cell.x - left) / columns : 0.5;
    const across = rows ? (cell.y - top) / rows : 0.5;
    const part = width < UPRIGHT_BELOW ? { x: across, y: along } : { x: along, y: across };
    const x = part.x * (width - (extent.right - extent.left)) - extent.left;
    const y = part.y * Math.max(0, preferredHeight - (extent.bottom - extent.top)) - extent.top;
    return { id, extent, x: Math.round(x), y: Math.round(y), order: part.y };
  });

  // From top to bottom, each gateway moves down until it is clear of the earlier ones.
  /** @type {Box[]} */
  const taken = [];
  const places = new Map();
  let height = preferredHeight;
  for (const { id, extent, x, y } of wanted.sort((a, b) => a.order - b.order)) {
    const box = { left: x + extent.left, right: x + extent.right, top: y + extent.top, bottom: y + extent.bottom };
    for (const other of taken.sort((a, b) => a.top - b.top)) {
      if (!overlap(box, other)) continue;
      box.bottom += other.bottom - box.top;
      box.top = other.bottom;
    }
    taken.push({ left: box.left - GAP.x, right: box.right + GAP.x, top: box.top - GAP.y, bottom: box.bottom + GAP.y });
    places.set(id, { x, y: box.top - extent.top });
    height = Math.max(height, box.bottom);
  }
  return { places, height };
}
