// Keeps the element #live current. The server draws everything; without this script, a page is a picture of one moment.
"use strict";

const live = document.getElementById("live");
const filter = document.getElementById("filter");
// Several times the interval of the server's events, in milliseconds.
const SILENCE_TIMEOUT = 5000;
let events, timer;

// Changes only what differs, so that focus, selection, and open details stay.
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (old.nodeName !== fresh.nodeName || old.dataset?.key !== fresh.dataset?.key) return old.replaceWith(fresh);
  if (old.nodeType !== Node.ELEMENT_NODE) return void (old.nodeValue = fresh.nodeValue);
  for (const { name } of [...old.attributes]) {
    if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  updateChildren(old, fresh);
}

// A child with a key is only compared with its like: a link must not turn into another one while it has the focus.
function updateChildren(old, fresh) {
  const keyed = new Map([...old.children].map((child) => [child.dataset.key, child]));
  let next = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const key = child.dataset?.key;
    const same = key === undefined ? (next?.dataset?.key === undefined ? next : null) : keyed.get(key);
    keyed.delete(key);
    // Moving an element would drop its focus and a click that has begun, so the nodes before it make way.
    while (same?.parentNode === old && next !== same) {
      next = next.nextSibling;
      next.previousSibling.remove();
    }
    if (same && same === next) next = next.nextSibling;
    else old.insertBefore(same ?? child, next);
    if (same) update(same, child);
  }
  while (next) {
    const surplus = next;
    next = next.nextSibling;
    surplus.remove();
  }
}

function expectEvent() {
  clearTimeout(timer);
  timer = setTimeout(() => {
    document.body.classList.add("lost");
    connect();
  }, SILENCE_TIMEOUT);
}

function connect() {
  events?.close();
  clearTimeout(timer);
  // A hidden tab keeps no agent busy, and leaves the browser's few connections to the others.
  if (document.hidden) return document.body.classList.add("waiting");
  let pieces = [];
  events = new EventSource(`events/${live.dataset.page}${location.search}`);
  events.onerror = () => document.body.classList.add("waiting");
  events.onmessage = ({ data }) => {
    const change = JSON.parse(data);
    if (change) {
      pieces = change.map((piece) => (typeof piece === "number" ? pieces[piece] : piece));
      const template = document.createElement("template");
      template.innerHTML = pieces.join("");
      updateChildren(live, template.content);
    }
    document.body.classList.remove("lost", "waiting");
    expectEvent();
  };
  expectEvent();
}

if (live) {
  document.addEventListener("visibilitychange", connect);
  connect();
}

filter?.addEventListener("input", () => {
  history.replaceState(null, "", filter.value ? `?${new URLSearchParams({ filter: filter.value })}` : "./");
  connect();
});

document.addEventListener("keydown", (event) => {
  if (event.key === "/" && filter && event.target !== filter) {
    event.preventDefault();
    filter.select();
  }
});

// The server checks the confirmation too.
const confirmation = document.getElementById("confirmation");
const enable = () => (confirmation.form.querySelector("button").disabled = confirmation.value !== confirmation.dataset.name);
confirmation?.addEventListener("input", enable);
if (confirmation) enable();

// A double click must send a form once. The browser may show a page that it has left again.
let isSent = false;
addEventListener("pageshow", () => (isSent = false));
confirmation?.form.addEventListener("submit", (event) => {
  if (isSent) event.preventDefault();
  isSent = true;
});
