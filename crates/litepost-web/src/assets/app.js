// Keeps the parts of a page that are marked data-live current, by fetching the page again.
// Only the nodes that differ are changed, so open sections, scroll positions, selections, typed text and the focus survive.
"use strict";

(() => {
  const INTERVAL_MS = 2000;
  const parts = [...document.querySelectorAll("[data-live]")];
  const offline = document.getElementById("offline");
  if (parts.length === 0) return;

  // A button that moved during a click would lose it.
  let pressed = false;
  document.addEventListener("pointerdown", () => (pressed = true));
  for (const end of ["pointerup", "pointercancel", "contextmenu"]) document.addEventListener(end, () => (pressed = false));

  // Nodes with equal identities stand for the same thing. That of a form is its target, so a focused button never gets another.
  function identity(node) {
    if (!(node instanceof Element)) return node.nodeName;
    if (node instanceof HTMLFormElement) {
      const values = [...node.querySelectorAll("[type=hidden]:not([name=csrf])")].map((input) => input.value);
      return JSON.stringify([node.getAttribute("action")?.split("?")[0], values]);
    }
    return JSON.stringify([node.nodeName, node.dataset.key, node.id, node.getAttribute("aria-label"), node.classList[0]]);
  }

  function update(node, fresh) {
    if (node.isEqualNode(fresh)) return;
    if (!(node instanceof Element)) {
      node.nodeValue = fresh.nodeValue;
      return;
    }

    // The reader opens and closes sections.
    for (const name of new Set([...node.getAttributeNames(), ...fresh.getAttributeNames()]).difference(new Set(["open"]))) {
      if (!fresh.hasAttribute(name)) node.removeAttribute(name);
      else if (node.getAttribute(name) !== fresh.getAttribute(name)) node.setAttribute(name, fresh.getAttribute(name));
    }
    updateChildren(node, fresh);
  }

  function updateChildren(parent, freshParent) {
    const unmatched = Map.groupBy(parent.childNodes, identity);
    const pairs = [...freshParent.childNodes].map((fresh) => [unmatched.get(identity(fresh))?.shift(), fresh]);
    for (const node of [...unmatched.values()].flat()) node.remove();

    let next = parent.firstChild;
    for (const [node, fresh] of pairs) {
      if (node && node === next) next = next.nextSibling;
      else parent.insertBefore(node ?? fresh, next);
      if (node) update(node, fresh);
    }
  }

  // Returns why the page may be out of date, or "".
  async function refresh() {
    // Not location.href: fetch refuses an address that contains credentials.
    const response = await fetch(location.origin + location.pathname + location.search);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const failure = page.querySelector("#failure [role=alert]");
    if (!response.ok && !failure) throw new Error(`status ${response.status}`);

    // An action or an outage has ended, and another page follows.
    const hasFinishedWaiting = document.getElementById("waiting") && !page.getElementById("waiting");
    if (hasFinishedWaiting || (document.getElementById("failure") && !failure)) location.replace(response.url);

    for (const part of parts) {
      const fresh = page.getElementById(part.id);
      if (fresh && !pressed) updateChildren(part, fresh);
    }
    return failure && !document.getElementById("failure") ? `This page may be out of date. ${failure.textContent}` : "";
  }

  async function loop() {
    const began = performance.now();
    if (!document.hidden) {
      const problem = await refresh().catch(() => "The relay is not responding, so this page may be out of date.");
      if (offline.textContent !== problem) offline.textContent = problem;
    }
    // A page that is slow to produce is fetched less often.
    setTimeout(loop, Math.max(INTERVAL_MS, 10 * Math.min(performance.now() - began, 3000)));
  }
  setTimeout(loop, INTERVAL_MS);
})();
