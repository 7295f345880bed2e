// Undo for changes that have no version to compare. It reads the value again, to preserve another user's change.

import { UNCHANGED } from "./dom.js";

// Return a function that calls `restore`, unless `read` finds other values in a new result than in `after`.
export const undoUnlessChanged = (fetchValues, read, after, restore) => async () => {
  if (JSON.stringify(read(await fetchValues())) !== JSON.stringify(read(after))) {
    throw new Error("Cannot undo: another user has changed this in the meantime. Nothing was changed.");
  }
  return restore();
};

// Set the Boolean field `name` with `send`, and return a result for `runAction`.
export async function toggleWithUndo(fetchValues, name, isOn, send) {
  // If another user has just made the same change, an Undo would revert that one.
  const read = (values) => values[name];
  if (read(await fetchValues()) === isOn) return UNCHANGED;

  await send(isOn);
  return { undo: undoUnlessChanged(fetchValues, read, { [name]: isOn }, () => send(!isOn)) };
}
