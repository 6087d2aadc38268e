// An open page while parts of the lab fail.

import assert from "node:assert/strict";
import { test } from "node:test";
import { eventually, says } from "../support.js";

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
}
