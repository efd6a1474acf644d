document.addEventListener("click", (event) => event.target.id === "outbox-back" && history.back());
document.addEventListener("change", ({ target }) => {
  if (target.id !== "outbox-select") return;
  for (const box of target.form.querySelectorAll("[type=checkbox]")) box.checked = target.checked;
});

// Reloads the tab's content every `data-refresh` seconds, keeping the focus and scroll positions.
(async function () {
  const content = () => document.getElementById("outbox");
  const all = (selector) => [...content().querySelectorAll(selector)];
  const focusable = "a, button, [tabindex]";
  const busy = () =>
    String(getSelection()) ||
    all("input:checked, select:focus").length ||
    all("option").some((option) => option.selected !== option.defaultSelected && option.index) ||
    all("input:not([type=checkbox]), textarea").some((input) => input === document.activeElement || input.value !== input.defaultValue);

  while (Number(content().dataset.refresh)) {
    await new Promise((resolve) => setTimeout(resolve, 1000 * content().dataset.refresh));
    if (document.hidden || busy()) continue;
    let fresh = null;
    try {
      const html = await (await fetch(location.href)).text();
      fresh = new DOMParser().parseFromString(html, "text/html").getElementById("outbox");
    } catch {
      // Reported below.
    }
    document.getElementById("outbox-offline").hidden = Boolean(fresh);
    if (!fresh || busy() || fresh.outerHTML === content().outerHTML) continue;
    const focused = all(focusable).indexOf(document.activeElement);
    const scrolled = all("[tabindex]").map((box) => [box.scrollLeft, box.scrollTop]);
    content().replaceWith(fresh);
    all("[tabindex]").forEach((box, index) => box.scrollTo(...(scrolled[index] ?? [0, 0])));
    all(focusable)[focused]?.focus({ preventScroll: true });
  }
})();
