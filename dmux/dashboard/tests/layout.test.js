import assert from "node:assert/strict";
import { test } from "node:test";
import { layout } from "../pages/layout.js";

const link = (from, to, rtt_us) => ({ from, to, rtt_us, estimated: false });
const range = (count) => Array.from({ length: count }, (_, n) => n + 1);
const distance = (places, a, b) => Math.hypot(places.get(a).x - places.get(b).x, places.get(a).y - places.get(b).y);

test("distances follow the round trips, and the picture is the same each time", () => {
  const links = [link(1, 2, 10_000), link(2, 3, 24_000), link(1, 3, 40_000)];
  const places = layout([1, 2, 3], links, {});
  assert(distance(places, 1, 2) < distance(places, 2, 3) && distance(places, 2, 3) < distance(places, 1, 3));
  assert(distance(places, 1, 3) < 0.9 * (distance(places, 1, 2) + distance(places, 2, 3)), "they are not on a line");
  assert.deepEqual(layout([1, 2, 3], links, {}), places);
});

test("gateways with almost no delay between them are not on a line", () => {
  const places = layout([1, 2, 3], [link(1, 2, 10), link(2, 3, 20), link(1, 3, 400)], {});
  assert(distance(places, 1, 3) < 0.8 * (distance(places, 1, 2) + distance(places, 2, 3)));
});

test("each gateway has a place of its own, whatever is known of it", () => {
  const ids = range(1024);
  const chain = ids.slice(1).map((id) => link(id - 1, id, id % 7 ? 0 : 5_000));
  const together = Object.fromEntries(ids.slice(100).map((id) => [id, [7, 7, 7]]));
  for (const [gateways, links, positions] of [
    [[5], [link(5, 6, 1)], {}],
    [[1, 2], [link(1, 2, 0)], {}],
    [ids, [], {}],
    [ids, chain, {}],
    [ids, chain, together],
  ]) {
    const places = [...layout(gateways, links, positions).values()];
    assert(places.every(({ x, y }) => Number.isInteger(x) && Number.isInteger(y)));
    assert.equal(new Set(places.map(({ x, y }) => `${x} ${y}`)).size, gateways.length);
  }
});

test("a large map follows the network coordinates", () => {
  const ids = range(100);
  const positions = Object.fromEntries(ids.map((id) => [id, [id % 2 ? id : 100_000 + id, id * 100, 0]]));
  const places = layout(ids, [], positions);
  assert(2 * distance(places, 1, 3) < distance(places, 1, 2));
});
