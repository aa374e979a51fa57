// Keeps the parts of a page that are marked data-live current, by fetching the page again.
"use strict";

(() => {
  const INTERVAL_MS = 2000;
  const parts = [...document.querySelectorAll("[data-live]")];
  const offline = document.getElementById("offline");
  if (parts.length === 0) return;

  let pressed = false;
  document.addEventListener("pointerdown", () => (pressed = true));
  for (const end of ["pointerup", "pointercancel", "contextmenu"]) document.addEventListener(end, () => (pressed = false));

  // Replacing a part would lose a click, the keyboard focus or selected text.
  const inUse = (part) => {
    const selection = getSelection();
    return pressed || part.querySelector(":focus-visible") || (!selection.isCollapsed && selection.containsNode(part, true));
  };

  async function refresh() {
    // Not location.href: fetch refuses an address that contains credentials.
    const response = await fetch(location.origin + location.pathname + location.search);
    if (!response.ok) throw new Error(`status ${response.status}`);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    for (const part of parts) {
      const fresh = page.getElementById(part.id);
      if (fresh && fresh.innerHTML !== part.innerHTML && !inUse(part)) part.replaceChildren(...fresh.childNodes);
    }
  }

  async function loop() {
    const began = performance.now();
    if (!document.hidden) {
      const problem = await refresh().then(() => "", () => "The relay is not responding, so this page may be out of date.");
      if (offline.textContent !== problem) offline.textContent = problem;
    }
    // A page that is slow to produce is fetched less often.
    setTimeout(loop, Math.max(INTERVAL_MS, 10 * Math.min(performance.now() - began, 3000)));
  }
  setTimeout(loop, INTERVAL_MS);
})();
