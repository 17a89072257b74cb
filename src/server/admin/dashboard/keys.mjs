// The tab Keys: connects the address, the tree and the open key.

import { address } from "./address.mjs";
import { ask } from "./dialog.mjs";
import { $ } from "./dom.mjs";
import { decode, encode } from "./encoding.mjs";
import { closeKey, openKey, openedKey, write } from "./key.mjs";
import { currentAddress, openAddress } from "./navigation.mjs";
import { loadTree, markSelected, openFoldersOf, search, searchValues, tree } from "./tree.mjs";

/** @type {string | null} */
let shownSearch = null;
/** Makes the next call of `showKeys` load the tree or search again. */
export function forgetSearch() {
  shownSearch = null;
}

/**
 * Shows the tab Keys as its address says.
 * @param {{ below?: string, find?: string, key?: string | null, revision?: string }} values
 */
export function showKeys({ below = "", find = "", key = null, revision }) {
  $("below").value = decode(btoa(below)); $("find").value = decode(btoa(find));
  const wanted = JSON.stringify([below, find]), isNew = wanted !== shownSearch || tree.below === null;
  if (isNew && below !== tree.below) tree.open.clear();
  tree.below = below; tree.selected = key; shownSearch = wanted;
  $("watch-keys").href = address("changes", { below });
  if (find) { if (isNew) search(below, $("find").value); else markSelected(); }
  else if ((key !== null && openFoldersOf(key)) || isNew) loadTree().then(markSelected);
  else markSelected();
  if (key === null) closeKey();
  // A new search does not touch the open key, which may be in the middle of an edit.
  else if (btoa(key) !== openedKey || !isNew) openKey(btoa(key), revision);
}
$("find-form").onsubmit = event => {
  event.preventDefault();
  shownSearch = null;
  openAddress("keys", { ...searchValues(), key: tree.selected });
};
$("reload-keys").onclick = () => { shownSearch = null; openAddress("keys", currentAddress().values); };
$("new-key").onclick = () => {
  const folder = tree.selected === null ? $("below").value : decode(btoa(tree.selected.replace(/[^/]*$/, "")));
  const fields = [{ name: "key", label: "Key", value: folder }, { name: "value", label: "Value", value: "" }];
  ask("New key", "Fails if the key exists.", fields, "Create", async ({ key, value }) => {
    await write(encode(key), "0", { request_put: { key: encode(key), value: encode(value) } });
    const { below } = searchValues(), name = atob(encode(key));
    shownSearch = null;
    openAddress("keys", { below: below && name.startsWith(below) ? below : null, key: name });
  });
};
