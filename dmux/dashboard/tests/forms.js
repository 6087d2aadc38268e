// The forms of changes: a dry run first, then the change, with its entry in the audit log.

import assert from "node:assert/strict";
import { eventually, says } from "./support.js";

/** Opens the form of an action on the only row of a list that matches a filter. */
export async function choose(page, go, resource, filter, action) {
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
export async function apply(cluster, page, call, description) {
  const lastChange = async () => (await cluster.json("get", "changes"))[0];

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
