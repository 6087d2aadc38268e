// Changes: a dry run first, then the change, with its entry in the audit log.

import assert from "node:assert/strict";
import { test } from "node:test";
import { eventually, LONG, rowsOf, says } from "../support.js";
import { GROUP } from "./views.js";

const MARKUP = `<img src=x onerror="alert(1)"> '&amp; $(id)`;

export function changes(lab) {
  const lastChange = async () => (await lab.json("get", "changes"))[0];

  /** Opens the form of an action on a list's first row that matches a filter. */
  async function choose(page, go, resource, filter, action) {
    await go(`#/lists?of=${resource}&filter=${filter}`);
    await says(page.locator(".count"), /^1 to 1 of 1/);
    // The row has the action once it is up to date.
    await eventually(async () => {
      await page.keyboard.press("Escape");
      await page.locator(".scroller tbody button").click();
      await page.getByRole("button", { name: action }).click({ timeout: 2000 });
    });
  }

  /** Checks that the dry run describes a change and makes none, and applies it. */
  async function apply(page, call, description) {
    const before = await lastChange();
    await page.getByRole("button", { name: "Dry run" }).click();
    await says(page.locator("dialog pre"), description);
    assert.deepEqual(await lastChange(), before);
    await page.getByRole("button", { name: "Apply" }).click();
    await page.locator("dialog .notice").waitFor();
    assert.equal(await page.locator("dialog .bad").count(), 0, await page.locator("dialog").innerText());
    const after = await lastChange();
    assert.deepEqual([after.call, after.refused], [call, ""]);
    assert.match(after.what, description);
    await page.keyboard.press("Escape");
  }

  test("a router is drained and returned, and its penalty is cleared", LONG, () =>
    lab.visit(async (page, go) => {
      const router = async (name) => (await lab.json("get", "routers")).find((router) => router.name === name);
      await choose(page, go, "routers", "name=r2", "Drain the router");
      await apply(page, "Drain", /203.0.113.71:4000.*: drained/);
      await eventually(async () => assert.equal((await rowsOf(page.locator("#view")))[0].STATE, "draining"));
      await choose(page, go, "routers", "name=r2", "Undrain the router");
      await apply(page, "Drain", /draining undone/);
      assert.equal((await router("r2")).draining_since_ms, null);

      // A router that deregisters always gets a penalty. An expiry would be excused on a machine that stalls.
      await lab.restart("r3", "203.0.113.72");
      await eventually(async () => assert((await router("r3")).penalty > 0, "r3 has no penalty"));
      await choose(page, go, "routers", "name=r3", "Clear the penalty");
      await apply(page, "ClearPenalty", /penalty [1-9]\d* → 0/);
    }),
  );

  test("a member is drained and gets another weight", LONG, () =>
    lab.visit(async (page, go) => {
      await choose(page, go, "members", "gateway=2", "Drain the member");
      await apply(page, "DrainMember", /: drained/);
      await choose(page, go, "members", "gateway=2", "Undrain the member");
      await apply(page, "DrainMember", /draining undone/);
      await choose(page, go, "members", "gateway=2", "Set the weight");
      await page.getByRole("textbox", { name: "Weight" }).fill("7");
      await apply(page, "SetMemberWeight", /→ 7/);
      await eventually(async () => assert.equal((await rowsOf(page.locator("#view")))[0].WEIGHT, "7"));
    }),
  );

  test("settings of a group and a metanet are changed, and markup in their names stays text", () =>
    lab.visit(async (page, go) => {
      await choose(page, go, "groups", GROUP, "Change the group");
      await page.getByLabel("Copies").fill("9");
      await page.getByRole("button", { name: "Dry run" }).click();
      await says(page.locator("dialog .bad"), /9 is not in 1..=4/);
      await page.getByLabel("Copies").fill("1");
      await page.getByLabel("Margin").fill("80");
      await page.getByRole("button", { name: "Dry run" }).click();
      await page.getByRole("button", { name: "Apply" }).waitFor();
      await page.getByLabel("Margin").fill("90");
      assert.equal(await page.getByRole("button", { name: "Apply" }).count(), 0, "it was for other values");
      await page.getByLabel("Name").fill(MARKUP);
      await apply(page, "PutGroup", /100ms → 90ms/);
      const [group] = await lab.json("get", "groups");
      assert.deepEqual([group.name, group.policy.by, group.policy.margin_ms], [MARKUP, "weighted", 90]);
      await eventually(async () => assert.equal((await rowsOf(page.locator("#view")))[0].NAME, MARKUP));

      await choose(page, go, "metanets", "metanet=41", "Change the metanet");
      await page.getByLabel("Name").fill(`--${MARKUP}`);
      await page.getByLabel("Admit up to").fill("3M");
      await page.getByLabel("Never admit").fill("02:00:00:00:07:01, 02:00:00:00:07:02");
      await apply(page, "PutMetanet", /3 Mbit\/s/);
      const [metanet] = await lab.json("get", "metanets");
      assert.deepEqual([metanet.name, metanet.admit_up_to, metanet.deny.length], [`--${MARKUP}`, 3_000_000, 2]);

      await go("#/lists?of=changes");
      await says(page.locator("tbody"), /<img src=x/);
      await go(`#/trace?protocol=41&client=${encodeURIComponent(MARKUP)}`);
      await says(page.locator(".trace"), /<img src=x/);
      assert.equal(await page.locator("img").count(), 0);
    }));

  test("a gateway is drained on the map, and changes its shape", LONG, () =>
    lab.visit(async (page, go) => {
      const shape = (condition) => page.locator(`.gateway.${condition}[data-id="3"] path`).getAttribute("d");
      await go("#/map?gateway=3");
      const healthy = await shape("healthy");
      await page.getByRole("button", { name: "Drain the gateway" }).click();
      await apply(page, "DrainGateway", /gateway oslo: drained/);
      assert.notEqual(await shape("drained"), healthy);
      await page.getByRole("button", { name: "Undrain the gateway" }).click();
      await apply(page, "DrainGateway", /draining undone/);
      assert.equal(await shape("healthy"), healthy);
    }),
  );
}
