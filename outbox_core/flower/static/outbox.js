document.addEventListener("click", (event) => event.target.id === "outbox-back" && history.back());
// The Back button loads a form again, with what was typed into it. It must keep its id too.
document.addEventListener("submit", ({ target: { form_id: field } }) => {
  if (!field) return;
  field.value = history.state?.formId ?? field.value;
  history.replaceState({ formId: field.value }, "");
});
// A refused form is the answer to a POST, which a reload would send again.
const refusal = document.getElementById("outbox-refusal");
if (refusal) history.replaceState(null, "", refusal.dataset.url);
document.addEventListener("change", ({ target }) => {
  if (target.id !== "outbox-select") return;
  for (const box of target.form.querySelectorAll("[type=checkbox]")) box.checked = target.checked;
});

// Whether each fold that the user has clicked is open. The others follow the page, which opens the current turn.
const chosenFolds = new Map();
document.addEventListener("click", ({ target }) => {
  const fold = target.closest("summary")?.parentElement;
  if (fold) chosenFolds.set(fold.id, !fold.open);
});

// Returns the tab's content at a URL, or null if Flower does not respond.
async function fetchContent(url) {
  try {
    const html = await (await fetch(new URL(url, location.href), { signal: AbortSignal.timeout(15_000) })).text();
    return new DOMParser().parseFromString(html, "text/html").getElementById("outbox");
  } catch {
    return null;
  }
}

// Continues a search until it has filled the page. After an error, its link remains for continuing by hand.
async function continueSearch() {
  let status;
  while ((status = document.querySelector("tr[data-next]"))) {
    const showSearching = (isSearching) => {
      status.querySelector("progress").hidden = !isSearching;
      status.querySelector("a").hidden = isSearching;
    };
    showSearching(true);
    const more = await fetchContent(status.dataset.next);
    const table = more?.querySelector(".outbox-list");
    if (!table) return showSearching(false);
    const keys = new Set([...status.parentElement.rows].map((row) => row.dataset.key).filter(Boolean));
    const [, ...rows] = table.rows;
    while (status.nextElementSibling) status.nextElementSibling.remove();
    status.replaceWith(...rows.filter((row) => !keys.has(row.dataset.key)));
    document.querySelector("[aria-label=Pages]").append(...more.querySelectorAll("[rel=next]"));
  }
}

// Reloads the tab's content every `data-refresh` seconds, keeping the focus, scroll positions and folds.
(async function () {
  const content = () => document.getElementById("outbox");
  const all = (selector) => [...content().querySelectorAll(selector)];
  const focusable = "a, button, summary, [tabindex]";
  const output = (root) => root.querySelector(".outbox-output");
  // Only the end of a long output is shown, so a reload can remove the lines that the user has scrolled up to.
  const dropsOutput = (fresh) => output(content())?.scrollTop < 0 && output(content()).dataset.earlier !== output(fresh)?.dataset.earlier;
  const keyOf = (element) => element.closest("details")?.id || element.href || element.ariaLabel || element.tagName;
  const withKey = (key) => all(focusable).filter((element) => keyOf(element) === key);
  let isPressed = false; // A click is lost if its target is replaced before the button is released.
  for (const type of ["pointerdown", "pointerup", "pointercancel"]) addEventListener(type, () => (isPressed = type === "pointerdown"));
  const busy = () =>
    String(getSelection()) ||
    all("[type=checkbox]").some((box) => box.checked !== box.defaultChecked) ||
    all("select:focus").length ||
    all("option").some((option) => option.selected !== option.defaultSelected && option.index) ||
    all("input:not([type=checkbox]), textarea").some((input) => input === document.activeElement || input.value !== input.defaultValue);

  while (Number(content().dataset.refresh) && !all("tr[data-next]").length) {
    await new Promise((resolve) => setTimeout(resolve, 1000 * content().dataset.refresh));
    document.getElementById("outbox-paused").hidden = !busy();
    if (document.hidden || busy()) continue;
    const fresh = await fetchContent(location.href);
    document.getElementById("outbox-offline").hidden = Boolean(fresh);
    for (const fold of fresh?.querySelectorAll("details") ?? []) fold.open = chosenFolds.get(fold.id) ?? fold.open;
    if (!fresh || isPressed || busy() || dropsOutput(fresh) || fresh.outerHTML === content().outerHTML) continue;
    const focusKey = keyOf(document.activeElement);
    const focused = withKey(focusKey).indexOf(document.activeElement);
    const cardInView = all("section[aria-label]").findLast((card) => card.getBoundingClientRect().top < innerHeight / 2);
    const cardTop = cardInView?.getBoundingClientRect().top;
    const scrolled = all("[tabindex]").map((box) => [box.scrollLeft, box.scrollTop, box.scrollHeight]);
    content().replaceWith(fresh);
    all("[tabindex]").forEach((box, index) => {
      const [left, top, height] = scrolled[index] ?? [0, 0, 0];
      // The position of the output is negative, because it is measured from its end, which moves.
      box.scrollTo(left, top < 0 ? top + height - box.scrollHeight : top);
    });
    withKey(focusKey)[focused]?.focus({ preventScroll: true });
    const sameCard = all("section[aria-label]").find((card) => card.ariaLabel === cardInView?.ariaLabel);
    if (sameCard && scrollY) scrollBy({ top: sameCard.getBoundingClientRect().top - cardTop, behavior: "instant" });
  }
  await continueSearch(); // The page is no longer reloaded, because that would start the search again.
})();
