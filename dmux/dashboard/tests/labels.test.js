// The places of the map's texts, for random networks. tests/lab/legibility.js checks what a browser draws of them.

import assert from "node:assert/strict";
import { test } from "node:test";
import { captionOf, extentOf, placeLabels } from "../pages/labels.js";
import { layout, spread } from "../pages/layout.js";
import { randomMap } from "./networks.js";

const SEEDS = 300;
/** Widths of the picture on two phones, beside a gateway's details, and on a desktop. */
const WIDTHS = [270, 310, 750, 1230];
const HEIGHT = 304;

const measure = (text, isBold) => [...text].length * (isBold ? 9 : 7);

/** The gateways of a small map with their captions, and the height of the map. */
function arranged({ sites, links }, width) {
  const ids = sites.map((site) => site.id);
  const captions = new Map(sites.map((site) => [site.id, captionOf(site, true, width, measure)]));
  const extents = new Map(ids.map((id) => [id, extentOf(captions.get(id))]));
  const { places, height } = spread(layout(ids, links, {}), extents, width, HEIGHT);
  return { height, gateways: sites.map((site) => ({ site, at: places.get(site.id), caption: captions.get(site.id) })) };
}

test("a small map has room for each gateway's name, summary and machines, inside the picture", () => {
  for (let seed = 1; seed <= SEEDS; seed++) {
    const map = randomMap(seed, 1 + (seed % 12));
    for (const width of WIDTHS) {
      const where = `seed ${seed}, width ${width}`;
      const { gateways, height } = arranged(map, width);
      const placed = placeLabels(gateways, [], measure).gateways;

      for (const [n, { at, caption }] of gateways.entries()) {
        assert.deepEqual(placed[n].lines, [caption.name, ...caption.summary], where);
        assert.deepEqual(placed[n].fan, caption.fan, where);
        // Places are rounded to whole pixels.
        const { left, right, top, bottom } = extentOf(caption);
        assert(at.x + left >= -0.5 && at.x + right <= width + 0.5, where);
        assert(at.y + top >= 0 && at.y + bottom <= height, where);
      }
    }
  }
});

test("of two gateways that are too close, the second loses its texts, and their link its round trip", () => {
  const sites = randomMap(1, 2).sites.map((site) => ({ ...site, name: "frankfurt-2" }));
  const placedAt = (distance) => {
    const places = [0, distance].map((x) => ({ x, y: 0 }));
    const gateways = sites.map((site, n) => ({ site, at: places[n], caption: captionOf(site, true, 800, measure) }));
    const placed = placeLabels(gateways, [{ from: places[0], to: places[1], rtt_us: 300 }], measure);
    return { names: placed.gateways.map(({ lines }) => lines[0]), times: placed.roundTrips.map(({ text }) => text) };
  };
  assert.deepEqual(placedAt(60), { names: ["frankfurt-2", undefined], times: [] });
  assert.deepEqual(placedAt(400), { names: ["frankfurt-2", "frankfurt-2"], times: ["0.3 ms"] });
});

test("long names that differ at their end stay different", () => {
  const [site] = randomMap(1, 1).sites;
  const shown = (name) => captionOf({ ...site, name }, true, 800, measure).name;
  assert.equal(shown("gateway-in-frankfurt-am-main-01"), "gateway-in-f…main-01");
  assert.equal(shown("gateway-in-frankfurt-am-main-02"), "gateway-in-f…main-02");
});
