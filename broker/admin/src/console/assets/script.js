// Fetches the console's pages with the visitor's credentials, refreshes them, and calls the REST API for changes.
// All markup comes from the broker. Credentials stay in this tab's session storage; no cookie is set, so other sites cannot use them.

const REFRESH_MS = 2000;
const REFRESH_TIMEOUT_MS = 15000;
const LIVE_ROWS_MAX = 200;
const CREDENTIALS = "magnetar-authorization";

const byId = (id) => document.getElementById(id);
const showNotice = (text) => (byId("notice").textContent = text);
// Aborts the previous page's requests on navigation.
let visit = new AbortController();
let isStale = false;

function call(url, options) {
  const authorization = sessionStorage.getItem(CREDENTIALS);
  return fetch(url, { ...options, headers: { "x-requested-with": "console", ...(authorization && { authorization }) } });
}

async function load(url, signal = visit.signal) {
  const response = await call(url, { signal });
  return new DOMParser().parseFromString(await response.text(), "text/html");
}

async function show(url, notice = "") {
  visit.abort();
  visit = new AbortController();
  byId("main").ariaBusy = "true";
  try {
    const page = await load(url);
    if (!page.getElementById("main")) throw new Error("the response is not a console page");
    if (new URL(url, location).href !== location.href) history.pushState(null, "", url);
    for (const id of ["main", "sections"]) byId(id).replaceWith(page.getElementById(id));
    document.title = page.title;
    byId("sign-out").hidden = !sessionStorage.getItem(CREDENTIALS);
    byId("main").focus({ preventScroll: true });
    scrollTo(0, 0);
    showNotice(notice);
  } catch (error) {
    if (error.name === "AbortError") return;
    byId("main").ariaBusy = null;
    showNotice(`${notice} Cannot reach the broker: ${error.message}`);
  }
}

// A section is not refreshed while it has keyboard focus or while text is selected.
const isInUse = (part) => part.querySelector(":focus-visible") || !getSelection().isCollapsed;

async function refresh() {
  const part = byId("live") ?? byId("fresh");
  if (!part || document.hidden || !byId("refresh").checked || isInUse(part)) return;
  const signal = AbortSignal.any([visit.signal, AbortSignal.timeout(REFRESH_TIMEOUT_MS)]);
  const page = await load(part.dataset.next ?? location.href, signal);
  const fresh = page.getElementById(part.id);
  if (!fresh) throw new Error(page.getElementById("reason")?.textContent ?? "reload the page");
  if (part.id === "live") {
    part.dataset.next = fresh.dataset.next;
    part.prepend(...fresh.children);
    while (part.children.length > LIVE_ROWS_MAX) part.lastElementChild.remove();
  } else if (!isInUse(part) && !part.isEqualNode(fresh)) {
    const scrolled = [...part.querySelectorAll(".scroll")].map((table) => table.scrollLeft);
    part.replaceWith(fresh);
    fresh.querySelectorAll(".scroll").forEach((table, at) => (table.scrollLeft = scrolled[at]));
  }
  if (isStale) showNotice("");
  isStale = false;
}

async function keepFresh() {
  await refresh().catch((error) => {
    if (error.name === "AbortError") return;
    isStale = true;
    showNotice(`This page is out of date: ${error.message}`);
  });
  setTimeout(keepFresh, REFRESH_MS);
}

async function change(form, body, next) {
  // A second click would publish twice.
  form.inert = true;
  showNotice("Sending…");
  try {
    const response = await call(form.action, { method: "POST", body: JSON.stringify(body) });
    const { reason, id, entries, left } = await response.json();
    if (!response.ok) return showNotice(reason);
    const stay = left ? ` ${left} were not replayed: they have no original topic, or you may not publish to it.` : "";
    await show(next, id ? `Published as ${id}.` : `Replayed ${entries}.${stay}`);
  } catch (error) {
    showNotice(`No response (${error.message}). Check whether the operation succeeded before you retry.`);
  } finally {
    form.inert = false;
  }
}

const forms = {
  "sign-in"() {
    const [user, secret] = [byId("user").value, byId("secret").value];
    const pair = String.fromCharCode(...new TextEncoder().encode(`${user}:${secret}`));
    sessionStorage.setItem(CREDENTIALS, user ? `Basic ${btoa(pair)}` : `Bearer ${secret.trim()}`);
    show(location.href);
  },

  replay(form, button) {
    const messages = new FormData(form).getAll("letter").map((id) => ({ id }));
    if (button.value === "all") {
      if (confirm("Replay all dead letters of this subscription, including those on other pages?")) change(form, {}, location.href);
    } else if (messages.length) change(form, { messages }, location.href);
    else showNotice("Select at least one dead letter first.");
  },

  // Only edited fields are sent, because browsers normalize the line endings of a field.
  edit(form) {
    const message = { id: form.dataset.id };
    for (const field of form.querySelectorAll("[data-changed]")) message[field.name] = field.value;
    change(form, "replays" in form.dataset ? { messages: [message] } : message, form.dataset.back);
  },
};

function search(form) {
  show(`${form.action}?${new URLSearchParams([...new FormData(form)].filter(([, value]) => value))}`);
}

document.addEventListener("input", (event) => (event.target.dataset.changed = ""));
document.addEventListener("submit", (event) => {
  event.preventDefault();
  (forms[event.target.id] ?? search)(event.target, event.submitter);
});
document.addEventListener("click", (event) => {
  const link = event.target.closest("a");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  if (link.hash) byId("main").focus();
  else show(link.href);
});
addEventListener("popstate", () => show(location.href));
byId("sign-out").addEventListener("click", () => {
  sessionStorage.removeItem(CREDENTIALS);
  location.reload();
});

// The browser loaded this page without the stored credentials, so it is fetched again with them.
if (sessionStorage.getItem(CREDENTIALS)) show(location.href);
setTimeout(keepFresh, REFRESH_MS);
