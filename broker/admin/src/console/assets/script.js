// Fetches the console's pages with the visitor's credentials, keeps them fresh, and calls the REST for changes.
// All markup comes from the broker. Credentials stay in this tab: without a cookie no other site can use them.

const REFRESH_MS = 2000;
const PATIENCE_MS = 15000;
const LIVE_ROWS_MAX = 200;
const CREDENTIALS = "magnetar-authorization";

const byId = (id) => document.getElementById(id);
const tell = (text) => (byId("notice").textContent = text);
// Ends the requests of the page that was left.
let visit = new AbortController();
let isStale = false;

function call(url, options) {
  const authorization = sessionStorage.getItem(CREDENTIALS);
  return fetch(url, { ...options, headers: { "x-requested-with": "console", ...(authorization && { authorization }) } });
}

async function load(url, signal = visit.signal) {
  const answer = await call(url, { signal });
  return new DOMParser().parseFromString(await answer.text(), "text/html");
}

async function show(url, notice = "") {
  visit.abort();
  visit = new AbortController();
  byId("main").ariaBusy = "true";
  try {
    const page = await load(url);
    if (!page.getElementById("main")) throw new Error("the answer is no page of the console");
    if (new URL(url, location).href !== location.href) history.pushState(null, "", url);
    for (const id of ["main", "sections"]) byId(id).replaceWith(page.getElementById(id));
    document.title = page.title;
    byId("sign-out").hidden = !sessionStorage.getItem(CREDENTIALS);
    byId("main").focus({ preventScroll: true });
    scrollTo(0, 0);
    tell(notice);
  } catch (error) {
    if (error.name === "AbortError") return;
    byId("main").ariaBusy = null;
    tell(`${notice} The broker does not answer: ${error.message}`);
  }
}

// A part is left alone while the keyboard is in it, or text is selected.
const isInUse = (part) => part.querySelector(":focus-visible") || !getSelection().isCollapsed;

async function refresh() {
  const part = byId("live") ?? byId("fresh");
  if (!part || document.hidden || !byId("refresh").checked || isInUse(part)) return;
  const signal = AbortSignal.any([visit.signal, AbortSignal.timeout(PATIENCE_MS)]);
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
  if (isStale) tell("");
  isStale = false;
}

async function keepFresh() {
  await refresh().catch((error) => {
    if (error.name === "AbortError") return;
    isStale = true;
    tell(`This page is out of date: ${error.message}`);
  });
  setTimeout(keepFresh, REFRESH_MS);
}

async function change(form, body, next) {
  // A second click would publish twice.
  form.inert = true;
  tell("Sending…");
  try {
    const answer = await call(form.action, { method: "POST", body: JSON.stringify(body) });
    const { reason, id, entries, left } = await answer.json();
    if (!answer.ok) return tell(reason);
    const stay = left ? ` ${left} stay: they name no topic that you may publish to.` : "";
    await show(next, id ? `Published as ${id}.` : `Replayed ${entries}.${stay}`);
  } catch (error) {
    tell(`No answer (${error.message}). Look whether it was done before you try again.`);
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
      if (confirm("Replay all letters of this subscription, also those on other pages?")) change(form, {}, location.href);
    } else if (messages.length) change(form, { messages }, location.href);
    else tell("Choose some letters first.");
  },

  // Only what was typed in is sent: a browser changes the line ends of a field.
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

// The browser has asked for this page without them.
if (sessionStorage.getItem(CREDENTIALS)) show(location.href);
setTimeout(keepFresh, REFRESH_MS);
