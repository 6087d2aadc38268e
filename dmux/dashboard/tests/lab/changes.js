// Changes of routers, members and gateways.

import assert from "node:assert/strict";
import { test } from "node:test";
import { apply, choose } from "../forms.js";
import { eventually, rowsOf } from "../support.js";

export function changes(lab) {
  test("a router is drained and returned, and its penalty is cleared", () =>
    lab.visit(async (page, go) => {
      const router = async (name) => (await lab.json("get", "routers")).find((router) => router.name === name);
      await choose(page, go, "routers", "name=r2", "Drain the router");
      await apply(lab, page, "Drain", /203.0.113.71:4000.*: drained/);
      await eventually(async () => assert.equal((await rowsOf(page.locator("#view")))[0].STATE, "draining"));
      await choose(page, go, "routers", "name=r2", "Undrain the router");
      await apply(lab, page, "Drain", /draining undone/);
      assert.equal((await router("r2")).draining_since_ms, null);

      // A router that deregisters always gets a penalty. An expiry would be excused on a machine that stalls.
      await lab.restart("r3", "203.0.113.72");
      await eventually(async () => assert((await router("r3")).penalty > 0, "r3 has no penalty"));
      await choose(page, go, "routers", "name=r3", "Clear the penalty");
      await apply(lab, page, "ClearPenalty", /penalty [1-9]\d* → 0/);
    }));

  test("a member is drained and gets another weight", () =>
    lab.visit(async (page, go) => {
      await choose(page, go, "members", "gateway=2", "Drain the member");
      await apply(lab, page, "DrainMember", /: drained/);
      await choose(page, go, "members", "gateway=2", "Undrain the member");
      await apply(lab, page, "DrainMember", /draining undone/);
      await choose(page, go, "members", "gateway=2", "Set the weight");
      await page.getByRole("textbox", { name: "Weight" }).fill("7");
      await apply(lab, page, "SetMemberWeight", /→ 7/);
      await eventually(async () => assert.equal((await rowsOf(page.locator("#view")))[0].WEIGHT, "7"));
    }));

  test("a gateway is drained on the map, and changes its shape", () =>
    lab.visit(async (page, go) => {
      const shape = (condition) => page.locator(`.gateway.${condition}[data-id="3"] path`).getAttribute("d");
      await go("#/map?gateway=3");
      const healthy = await shape("healthy");
      await page.getByRole("button", { name: "Drain the gateway" }).click();
      await apply(lab, page, "DrainGateway", /gateway oslo: drained/);
      assert.notEqual(await shape("drained"), healthy);
      await page.getByRole("button", { name: "Undrain the gateway" }).click();
      await apply(lab, page, "DrainGateway", /draining undone/);
      assert.equal(await shape("healthy"), healthy);
    }));
}
