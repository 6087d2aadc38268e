// Changes of settings, whose names are users' text.

import assert from "node:assert/strict";
import { test } from "node:test";
import { apply, choose } from "../forms.js";
import { eventually, rowsOf, says } from "../support.js";

export const GROUP = "198.51.100.20:80/tcp";
const MARKUP = `<img src=x onerror="alert(1)"> '&amp; $(id)`;

export function settings(cluster) {
  test("settings of a group and a metanet are changed, and markup in their names stays text", () =>
    cluster.visit(async (page, go) => {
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
      await apply(cluster, page, "PutGroup", /100ms → 90ms/);
      const [group] = await cluster.json("get", "groups");
      assert.deepEqual([group.name, group.policy.by, group.policy.margin_ms], [MARKUP, "weighted", 90]);
      await eventually(async () => assert.equal((await rowsOf(page.locator("#view")))[0].NAME, MARKUP));

      await choose(page, go, "metanets", "metanet=41", "Change the metanet");
      await page.getByLabel("Name").fill(`--${MARKUP}`);
      await page.getByLabel("Admit up to").fill("3M");
      await page.getByLabel("Never admit").fill("02:00:00:00:07:01, 02:00:00:00:07:02");
      await apply(cluster, page, "PutMetanet", /3 Mbit\/s/);
      const [metanet] = await cluster.json("get", "metanets");
      assert.deepEqual([metanet.name, metanet.admit_up_to, metanet.deny.length], [`--${MARKUP}`, 3_000_000, 2]);

      await go("#/lists?of=changes");
      await says(page.locator("tbody"), /<img src=x/);
      await go(`#/trace?protocol=41&client=${encodeURIComponent(MARKUP)}`);
      await says(page.locator(".trace"), /<img src=x/);
      assert.equal(await page.locator("img").count(), 0);
    }));
}
