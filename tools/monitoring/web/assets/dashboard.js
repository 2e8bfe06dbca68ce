// Keeps a page of the dashboard up to date. The server renders all HTML; this script fetches the page again and applies the differences,
// so that focus, selection and scroll positions stay. It never builds markup from text.
"use strict";

const REFRESH_MS = 2000;
/** A hidden tab still shows the health in its title. */
const HIDDEN_REFRESH_MS = 20000;
const TIMEOUT_MS = 5000;
const TYPING_DELAY_MS = 150;

const root = document.documentElement;
let timer = 0;
let newestRequest = 0;
let updatedAt = new Date();

/**
 * @param {Node} node
 * @returns {string} What must be equal for one node to be updated into another.
 */
function identity(node) {
  return node instanceof Element ? `${node.nodeName}#${node.id}` : node.nodeName;
}

/**
 * Makes `current` equal to `wanted`, and keeps as many of its nodes as possible.
 * @param {Node} current
 * @param {Node} wanted
 * @returns {void}
 */
function update(current, wanted) {
  if (current.isEqualNode(wanted)) return;
  if (!(current instanceof Element && wanted instanceof Element)) {
    current.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of current.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) current.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  const unused = [...current.childNodes];
  const children = [...wanted.childNodes].map((child) => {
    const index = unused.findIndex((candidate) => identity(candidate) === identity(child));
    if (index < 0) return child;
    const [kept] = unused.splice(index, 1);
    update(kept, child);
    return kept;
  });
  unused.forEach((child) => child.remove());
  children.forEach((child, index) => {
    if (current.childNodes[index] !== child) current.insertBefore(child, current.childNodes[index] ?? null);
  });
}

/**
 * @param {string} html
 * @returns {void}
 */
function show(html) {
  const fetched = new DOMParser().parseFromString(html, "text/html");
  const current = document.getElementById("page");
  const wanted = fetched.getElementById("page");
  if (!current || !wanted) throw new Error("Something other than the dashboard has replied.");
  const focused = document.activeElement;
  update(current, wanted);
  // A row loses the focus when it moves to another rank.
  if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
  document.title = fetched.title;
  updatedAt = new Date();
}

/**
 * @param {string | null} failure Why the page could not be updated.
 * @returns {void}
 */
function showConnection(failure) {
  root.classList.toggle("disconnected", failure !== null);
  const banner = document.getElementById("connection");
  if (!banner) return;
  banner.hidden = failure === null;
  if (failure === null) return;
  const message = `Stale: this page shows the state of ${updatedAt.toLocaleString()}. ${failure} Retrying.`;
  if (banner.textContent !== message) banner.textContent = message;
  document.title = "STALE · Luna";
}

/** @returns {Promise<string>} */
async function fetchPage() {
  // A browser refuses to fetch a URL with credentials, which `location.href` may have.
  const url = location.origin + location.pathname + location.search;
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => null);
  if (!response) throw new Error("luna web does not answer; its host may be down.");
  if (response.status === 400) throw new Error(`${(await response.text()).trim()}.`);
  if (response.status === 401) throw new Error("The token has changed. Reload the page, and enter the new one as the password.");
  if (!response.ok) throw new Error(`The server replies with status ${response.status}.`);
  return response.text();
}

/**
 * Replaces the pending refresh. The reply to one in flight is ignored, because it may be for another search.
 * @param {number} delayMs
 * @returns {void}
 */
function refreshAfter(delayMs) {
  const request = ++newestRequest;
  clearTimeout(timer);
  timer = setTimeout(async () => {
    try {
      const html = await fetchPage();
      if (request !== newestRequest) return;
      show(html);
      showConnection(null);
    } catch (error) {
      if (request !== newestRequest) return;
      showConnection(error instanceof Error ? error.message : "");
    }
    refreshAfter(document.hidden ? HIDDEN_REFRESH_MS : REFRESH_MS);
  }, delayMs);
}

/**
 * @param {string} text
 * @returns {void}
 */
function search(text) {
  const parameters = new URLSearchParams(location.search);
  parameters.set("search", text);
  parameters.delete("page");
  history.replaceState(null, "", `?${parameters}`);
  refreshAfter(TYPING_DELAY_MS);
}

/** @returns {Storage | null} Nothing if the browser blocks site data. */
function storage() {
  try {
    return localStorage;
  } catch {
    return null;
  }
}

/** @returns {void} */
function switchTheme() {
  const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const theme = (root.dataset.theme || preferred) === "dark" ? "light" : "dark";
  // Back at the system's theme, the page follows it again.
  root.dataset.theme = theme === preferred ? "" : theme;
  storage()?.setItem("theme", root.dataset.theme);
}

root.dataset.theme = storage()?.getItem("theme") ?? "";
document.addEventListener("DOMContentLoaded", () => refreshAfter(REFRESH_MS));
document.addEventListener("visibilitychange", () => {
  if (!document.hidden) refreshAfter(0);
});
document.addEventListener("input", ({ target }) => {
  if (target instanceof HTMLInputElement) search(target.value);
});
document.addEventListener("submit", (event) => event.preventDefault());
document.addEventListener("click", (event) => {
  if (!(event.target instanceof Element)) return;
  if (event.target.closest("#theme")) switchTheme();
  // Sorting in place keeps the focus on the column.
  const sortLink = event.target.closest("th a");
  if (sortLink && !event.ctrlKey && !event.metaKey && !event.shiftKey) {
    event.preventDefault();
    history.replaceState(null, "", sortLink.getAttribute("href"));
    refreshAfter(0);
  }
});
document.addEventListener("keydown", (event) => {
  const field = document.getElementById("search");
  if (event.key === "/" && field && event.target !== field) {
    event.preventDefault();
    field.focus();
  }
});
