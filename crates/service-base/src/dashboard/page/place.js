// The key browser's position, which the URL keeps for reloads and links.

/**
 * @typedef {object} Place
 * @property {string} prefix
 * @property {number} page The page's number, from 1.
 * @property {string} from The key at which the page starts.
 * @property {string[]} earlier The starts of the earlier pages. A link lacks them, because they could be too long.
 * @property {string | null} key The open key.
 */

const query = new URLSearchParams(location.search);

/** @type {Place} */
export const place = {
  prefix: query.get("prefix") ?? "",
  page: query.get("from") ? Math.max(2, Number.parseInt(query.get("page") ?? "", 10) || 0) : 1,
  from: query.get("from") ?? "",
  earlier: history.state ?? [],
  key: query.get("key"),
};

/** @param {Partial<Place>} change */
export function moveTo(change) {
  const { prefix, page, from, earlier, key } = Object.assign(place, change);
  const parameters = { ...(prefix && { prefix }), ...(from && { page: String(page), from }), ...(key !== null && { key }) };
  const url = new URL(document.URL);
  url.search = String(new URLSearchParams(parameters));
  history.replaceState(earlier, "", url);
}

// Links to the page's sections create history entries, which must not bring back an earlier position's URL.
addEventListener("popstate", () => moveTo({}));
