// The key browser's position, which the URL keeps for reloads and links.

/**
 * @typedef {object} Place
 * @property {string} prefix
 * @property {number} page The page's number, from 1.
 * @property {string} from The key at which the page starts.
 * @property {string[]} earlier The starts of the earlier pages. A link lacks them, because they could be too long.
 * @property {string | null} key The open key.
 */

/** @returns {Place} */
function placeInUrl() {
  const query = new URLSearchParams(location.search);
  return {
    prefix: query.get("prefix") ?? "",
    page: query.get("from") ? Math.max(2, Number.parseInt(query.get("page") ?? "", 10) || 0) : 1,
    from: query.get("from") ?? "",
    earlier: history.state ?? [],
    key: query.get("key"),
  };
}

export const place = placeInUrl();

/** @param {Partial<Place>} change @param {boolean} isStep Whether the Back button undoes the change. */
export function moveTo(change, isStep = false) {
  const { prefix, page, from, earlier, key } = Object.assign(place, change);
  const parameters = { ...(prefix && { prefix }), ...(from && { page: String(page), from }), ...(key !== null && { key }) };
  const url = new URL(document.URL);
  url.search = String(new URLSearchParams(parameters));
  history[isStep && url.search !== location.search ? "pushState" : "replaceState"](earlier, "", url);
}

/** Calls `listener` after the Back or Forward button has changed the place. @param {() => void} listener */
export function onReturn(listener) {
  addEventListener("popstate", () => {
    const target = placeInUrl();
    // A link to a section of the page creates a history entry without a state.
    if (target.prefix === place.prefix && target.from === place.from && target.key === place.key) return moveTo({});
    Object.assign(place, target);
    listener();
  });
}
