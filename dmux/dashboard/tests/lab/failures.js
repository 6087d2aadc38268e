// An open page while parts of the lab fail.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ADDRESS, DMUX, eventually, says, start, visit } from "../support.js";

export function failures(lab) {
  test("the map shows a switch that hangs, without a reload", () =>
    lab.visit(async (page, go) => {
      await go("#/map?gateway=3");
      await page.locator('.gateway.healthy[data-id="3"]').waitFor();
      const [{ endpoint }] = (await lab.json("get", "switches")).filter(({ gateway }) => gateway === 3);
      await lab.whileStopped(endpoint, async () => {
        await page.locator('.gateway.down[data-id="3"]').waitFor();
        await says(page.locator(".legend:visible"), /1 down/);
        await says(page.locator("aside"), /switch: (unreachable|no answer)/);
        await says(page.locator(".events"), /gateway oslo is unreachable/);
        await says(page.locator(".findings"), /critical \[switch-down\] oslo/);
        assert.equal((await page.locator("svg > .link.estimated").getAttribute("d")).match(/M/g).length, 2);
      });
      await page.locator('.gateway.healthy[data-id="3"]').waitFor();
      await eventually(async () => assert.doesNotMatch(await page.locator(".findings").innerText(), /switch-down/));
    }));

  test("the page says that its data is old while its controller hangs", () =>
    lab.visit(async (page) => {
      await says(page.locator("#status"), /^live: /);
      await lab.whileStopped("controller1.toml", async () => {
        await says(page.getByRole("alert"), /^The data is old: .*did not answer/);
        await says(page.locator("#status"), /^old: read \d+ s ago/);
        assert.equal(await page.locator(".gateway[data-id]").count(), 3);
      });
      await says(page.locator("#status"), /^live: /);
      assert(await page.locator("#alert").isHidden());
    }));

  test("the page says that the dashboard has ended, and goes on after its restart", async (t) => {
    const dashboard = (port) => {
      const started = start(DMUX, ["dashboard", "--api", lab.api, "--port", port]);
      t.after(started.stop);
      return started;
    };
    const first = dashboard("0");
    const address = await first.prints(ADDRESS);
    const { port } = new URL(address);
    await dashboard(port).prints(/cannot be used; give another one with --port/);
    await visit(lab.browser, address, async (page) => {
      await says(page.locator("#status"), /^live: /);
      assert.equal(await first.stop(), 0);
      await says(page.getByRole("alert"), /^The data is old: `dmux dashboard` does not respond/);
      const again = await dashboard(port).prints(ADDRESS);
      await says(page.getByRole("alert"), /not signed in/);
      // The new address in another tab signs this one in, too.
      await (await page.context().newPage()).goto(again);
      await page.bringToFront();
      await eventually(async () => assert.match(await page.locator("#status").innerText(), /^live: /));
    });
  });
}
