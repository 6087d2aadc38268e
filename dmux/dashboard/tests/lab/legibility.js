// The texts of the map as the browser draws them, for random networks.

import assert from "node:assert/strict";
import { test } from "node:test";
import { randomMap } from "../networks.js";
import { overprints } from "../support.js";

/** Numbers of gateways. Each is also its network's seed. */
const SMALL = [1, 2, 3, 4, 5, 6, 9, 12];
const LARGE = [13, 40];

export function legibility(lab) {
  for (const width of [360, 1280]) {
    test(`${width} pixels wide: no text of the map covers another, and a small map has all names`, () =>
      lab.visit(
        async (page) => {
          let map;
          await page.route("**/api/map", async (route) => {
            const { age } = await (await route.fetch()).json();
            await route.fulfill({ json: { ...map, age } });
          });

          for (const count of [...SMALL, ...LARGE]) {
            map = randomMap(count, count);
            await page.reload();
            await page.locator(".map[aria-busy=false] .drawing .gateway").first().waitFor();
            assert.deepEqual(await overprints(page), [], `${count} gateways`);

            if (SMALL.includes(count)) {
              const machines = map.sites.flatMap((site) => site.machines.marks).length;
              assert.equal(await page.locator(".drawing .gateway text:first-of-type").count(), count);
              assert.equal(await page.locator(".machine text:not(:empty)").count(), machines);
              assert.deepEqual(await cutOff(page), [], `${count} gateways`);
            }

            await page.getByRole("button", { name: "Zoom in" }).click();
            assert.deepEqual(await overprints(page), [], `${count} gateways, zoomed`);
          }
          await page.unrouteAll({ behavior: "ignoreErrors" });
        },
        { viewport: { width, height: 740 } },
      ));
  }
}

/** The texts that reach beyond the picture. */
function cutOff(page) {
  return page.locator(".drawing").evaluate((drawing) => {
    const picture = drawing.getBoundingClientRect();
    const isOutside = ({ left, right, top, bottom }) =>
      left < picture.left || right > picture.right || top < picture.top || bottom > picture.bottom;
    const texts = [...drawing.querySelectorAll("text")];
    return texts.filter((text) => isOutside(text.getBoundingClientRect())).map((text) => text.textContent);
  });
}
