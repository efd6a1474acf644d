"use strict";

// The stream sends the whole board, then changes. The page needs no cursor: it reloads the board on reconnecting.

const SHOWN = 200;
const cards = new Map();
let lost = false;
const byId = (id) => document.getElementById(id);

function item(text) {
  const li = document.createElement("li");
  li.textContent = text;
  return li;
}

function show() {
  const sorted = [...cards.values()].sort((a, b) => a.card_id.localeCompare(b.card_id));
  byId("count").textContent = String(sorted.length);
  const shown = sorted.slice(0, SHOWN).map((card) => item(`${card.card_id}: ${card.title} (${card.state})`));
  if (sorted.length > SHOWN) shown.push(item(`… and ${sorted.length - SHOWN} more`));
  byId("cards").replaceChildren(...shown);
}

function addLogEntry(text) {
  const log = byId("log");
  log.prepend(item(`${new Date().toLocaleTimeString()} ${text}`));
  while (log.children.length > 50) log.lastChild.remove();
}

function replaceCards(list) {
  cards.clear();
  for (const card of list) cards.set(card.card_id, card);
  show();
}

function connect() {
  const stream = new EventSource("/events");
  stream.onopen = () => { byId("state").textContent = "connected"; };
  stream.onerror = () => {
    byId("state").textContent = "connection lost; trying again …";
    lost = true;
    // The browser does not reconnect after an error status, such as a proxy's 502.
    if (stream.readyState === EventSource.CLOSED) setTimeout(connect, 3000);
  };
  stream.addEventListener("board", (event) => {
    replaceCards(JSON.parse(event.data).cards);
    if (lost) addLogEntry("reconnected and reloaded the board");
    lost = false;
  });
  stream.addEventListener("reconciled", (event) => {
    const change = JSON.parse(event.data);
    replaceCards(change.cards);
    addLogEntry(`reconciled: ${change.why}`);
  });
  stream.addEventListener("deleted", (event) => {
    const change = JSON.parse(event.data);
    cards.delete(change.card_id);
    show();
    addLogEntry(`${change.card_id} was deleted`);
  });
  stream.addEventListener("restored", (event) => {
    const change = JSON.parse(event.data);
    cards.set(change.card_id, change);
    show();
    addLogEntry(`${change.card_id} was restored`);
  });
}

connect();
