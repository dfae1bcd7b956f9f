// Requests to the node that serves the page.

export const REQUEST_TIMEOUT = 10_000;
/** The reason that data is out of date after an unanswered request. */
export const NOT_RESPONDING = "the node is not responding";

/** Whether the node has rejected the browser's credentials. Only reloading the page asks for new ones. */
export let isSignedOut = false;

/**
 * Sends a request, unless the user is signed out: each attempt would be a failed login in the audit log.
 * @param {string} path @param {AbortSignal} signal @returns {Promise<Response>}
 */
export async function request(path, signal) {
  if (isSignedOut) return new Response("", { status: 401 });
  // Unlike a relative URL, this omits any credentials in the page's address, which `fetch` rejects.
  const url = new URL(path, location.origin + location.pathname);
  const response = await fetch(url, { cache: "no-store", headers: { "x-requested-with": "fetch" }, signal });
  if (response.status === 401) isSignedOut = true;
  return response;
}

/** Returns why a request was refused. A proxy's error page is no use as text. @param {Response} response */
export async function reasonOf(response) {
  const isText = response.headers.get("content-type")?.startsWith("text/plain");
  return isText ? (await response.text()).trim() : `HTTP status ${response.status}`;
}

/**
 * Returns a route's JSON, or an object with an `error`, and with `isUnanswered` unless the node itself has refused.
 * @param {string} route @param {Record<string, string>} parameters
 */
export async function get(route, parameters = {}) {
  try {
    const response = await request(`${route}?${new URLSearchParams(parameters)}`, AbortSignal.timeout(REQUEST_TIMEOUT));
    if (response.ok) return await response.json();
    return { error: isSignedOut ? "You are signed out." : await reasonOf(response), isUnanswered: response.status === 502 || response.status === 504 };
  } catch {
    return { error: "The node is not responding.", isUnanswered: true };
  }
}
