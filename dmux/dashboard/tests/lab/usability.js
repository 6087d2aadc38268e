// Keyboard, narrow screens, colour schemes, memory, and the README's screenshot.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import axe from "axe-core";
import { eventually, ROOT, rowsOf, says } from "../support.js";

/** The address of each view, and an element that appears when it has its data. */
const VIEWS = [
  ["#/map?gateway=2", "aside tbody tr:visible"],
  ["#/trace?client=203.0.113.12&protocol=41", ".stage"],
  ["#/lists?of=switches&wide=true", ".scroller tbody tr"],
  ["#/charts", ".uplot"],
];
/** Number of refreshes in the test of memory. A night has 13,000. */
const REFRESHES = Number(process.env.DMUX_REFRESHES ?? 200);

/** Presses Tab until an element has the focus, which must be visible. */
async function tabTo(page, element) {
  await element.waitFor();
  for (let presses = 0; !(await element.evaluate((e) => e === document.activeElement)); presses++) {
    assert(presses < 200, `${element} is not reached by Tab`);
    await page.keyboard.press("Tab");
  }
  assert.notEqual(await element.evaluate((e) => getComputedStyle(e).outlineStyle), "none");
}

async function assertAccessible(page, what) {
  const violations = await page.evaluate(async () => {
    const { violations } = await window.axe.run({ preload: false, runOnly: ["wcag2a", "wcag2aa", "wcag21aa"] });
    return violations.flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html}`));
  });
  assert.deepEqual(violations, [], what);
  const overflow = await page.evaluate(
    () => document.documentElement.scrollWidth - document.documentElement.clientWidth,
  );
  assert.equal(overflow, 0, `${what} is wider than the screen`);
}

export function usability(lab) {
  test("each view works by keyboard alone", () =>
    lab.visit(async (page) => {
      const { keyboard } = page;
      const press = async (role, name) => {
        await tabTo(page, page.getByRole(role, { name, exact: true }).first());
        await keyboard.press("Enter");
      };
      const title = page.locator("aside h2");
      await page.locator(".gateway[data-id]").first().waitFor();
      await tabTo(page, page.getByLabel("Find a gateway"));
      await keyboard.type("oslo\n");
      await says(title, /^oslo/);
      await tabTo(page, page.getByRole("application"));
      const reached = new Set();
      for (const key of ["ArrowLeft", "ArrowLeft", "ArrowRight", "ArrowRight", "ArrowUp", "ArrowDown"]) {
        await keyboard.press(key);
        reached.add((await title.innerText()).split(":")[0]);
      }
      assert(reached.size > 1);

      await press("link", "Trace a packet from here");
      await page.locator(".stage").first().waitFor();
      await tabTo(page, page.getByLabel("Client's IP address"));
      await keyboard.type("203.0.113.96");
      await tabTo(page, page.getByLabel("Protocol", { exact: true }));
      await keyboard.type("ipv6\n");
      await says(page.locator(".hops"), /client 203.0.113.96/);

      await press("link", "Lists");
      await press("link", "routers");
      await tabTo(page, page.getByLabel("Filter"));
      await keyboard.type("name=r2");
      await eventually(async () => assert.equal((await rowsOf(page.locator("#view"))).length, 1));
      await press("button", "NAME");
      await page.locator("th[aria-sort=ascending]").waitFor();
      await press("button", "41 (ipv6)");
      await press("button", "Drain the router…");
      await tabTo(page, page.getByRole("button", { name: "Apply" }));
      await keyboard.press("Escape");
      // The focus returns to the row, and stays there during refreshes.
      await page.waitForResponse(/api\/list/);
      await page.waitForResponse(/api\/list/);
      assert.equal(await page.evaluate(() => document.activeElement.textContent), "41 (ipv6)");

      await press("link", "Charts");
      await tabTo(page, page.getByLabel("Time span"));
    }));

  for (const [colorScheme, width] of [
    ["light", 360],
    ["dark", 360],
    ["light", 1280],
    ["dark", 1280],
  ]) {
    test(`${colorScheme}, ${width} pixels wide: each view fits and meets WCAG AA`, () =>
      lab.visit(
        async (page, go) => {
          const ground = await page.evaluate(() => getComputedStyle(document.documentElement).backgroundColor);
          assert.equal(Number(ground.match(/\d+/)[0]) < 128, colorScheme === "dark", ground);
          await page.evaluate(axe.source);
          for (const [hash, content] of VIEWS) {
            await go(hash);
            await page.locator(content).first().waitFor();
            await eventually(() => assertAccessible(page, hash), 10_000);
          }
          await go("#/lists?of=groups");
          await page.locator(".scroller tbody button").first().click();
          await page.getByRole("button", { name: "Change the group" }).click();
          await assertAccessible(page, "a dialog");
        },
        { colorScheme, viewport: { width, height: 740 } },
      ));
  }

  test("a page that stays open does not grow", (t) =>
    lab.visit(async (page, go) => {
      // Refreshes without pauses: the long polls end at once, and so do short timers.
      await page.evaluate(() => {
        const { fetch, setTimeout } = window;
        window.refreshes = 0;
        window.setTimeout = (run, ms) => setTimeout(run, ms < 1000 ? 0 : ms);
        window.fetch = (url, options) => {
          if (url.endsWith("events")) window.refreshes++;
          return fetch(url, url.endsWith("events") ? { ...options, body: "{}" } : options);
        };
      });
      const session = await page.context().newCDPSession(page);
      await session.send("Performance.enable");
      const refreshes = () => page.evaluate(() => window.refreshes);
      const use = async (count) => {
        for (const hash of ["#/charts", "#/lists?of=switches", "#/charts", "#/map?gateway=2"]) {
          await go(hash);
          const end = (await refreshes()) + count / 4;
          await eventually(async () => assert((await refreshes()) >= end), 60_000 + 1000 * count);
        }
      };
      const size = async () => {
        await session.send("HeapProfiler.collectGarbage");
        const { metrics } = await session.send("Performance.getMetrics");
        return Object.fromEntries(metrics.map(({ name, value }) => [name, value]));
      };
      // Events are left out: their list has a bound of its own.
      const events = () => page.evaluate(() => 5 * document.querySelectorAll(".events li").length);
      await use(40);
      const [before, eventsBefore] = [await size(), await events()];
      await use(REFRESHES);
      await eventually(async () => {
        const [after, more] = [await size(), (await events()) - eventsBefore];
        const growth = ["Nodes", "JSEventListeners", "JSHeapUsedSize"].map((name) => after[name] - before[name]);
        assert(growth[0] - more < 40 && growth[1] < 10 && growth[2] < 2_000_000, `nodes, listeners, bytes: ${growth}`);
        t.diagnostic(`growth in ${REFRESHES} refreshes, nodes, listeners, bytes: ${growth}`);
      });
    }));

  test("the README's screenshot shows these pages", () =>
    lab.visit(
      async (page, go) => {
        await go("#/map?gateway=2");
        await eventually(async () => {
          assert.equal(await page.locator(".drawing .gateway.healthy").count(), 3);
          assert.equal(await page.locator("aside table:visible").count(), 4);
        });
        const [image, stamp, pages] = [
          "docs/dashboard.png",
          "dmux/dashboard/tests/screenshot.sha256",
          "dmux/dashboard/pages",
        ];
        const hash = createHash("sha256");
        for (const name of readdirSync(join(ROOT, pages)).sort()) {
          if (/\.(js|css|html)$/.test(name)) hash.update(readFileSync(join(ROOT, pages, name)));
        }
        // Only after a change of the pages, because no two pictures of the lab are equal.
        const digest = `${hash.digest("hex")}\n`;
        if (readFileSync(join(ROOT, stamp), "utf8") !== digest) {
          await page.screenshot({ path: join(ROOT, image) });
          writeFileSync(join(ROOT, stamp), digest);
        }
        assert(readFileSync(join(ROOT, "README.md"), "utf8").includes(`(${image})`));
      },
      { viewport: { width: 1200, height: 660 } },
    ));
}
