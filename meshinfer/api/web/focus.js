// Keeps the keyboard's focus nearby when its control is removed, disabled or hidden. Browsers would drop it to the body.
//
// The focus waits on the control's nearest remaining container, and returns if the control does. It never moves to a
// neighbouring button, which a repeated Enter would press.

let path = []; // the control that was focused last, and its ancestors at that time

const isUsable = (element) => element.isConnected && !element.matches(":disabled") && element.checkVisibility?.() !== false;

/** Whether no control has the focus. */
export const isFocusFree = () => document.activeElement.matches("body, :disabled, [data-parked]");

export function keepFocus(root) {
  root.addEventListener("focusin", (event) => {
    if (!event.target.matches("[data-parked]")) path = event.composedPath().filter((one) => one instanceof Element && root.contains(one));
  });
  const attributeFilter = ["disabled", "open", "hidden", "class"];
  new MutationObserver(restore).observe(root, { subtree: true, childList: true, attributeFilter });
}

function restore() {
  const [control] = path;
  const { activeElement: focused } = document;
  if (!control || (focused === control ? isUsable(control) : !isFocusFree())) return;
  if (isUsable(control)) return void (focused.matches("[data-parked]") && control.focus({ preventScroll: true }));
  const container = path.find(isUsable);
  const isSameField = (one) => one.ariaLabel && one.ariaLabel === control.ariaLabel;
  const successor = [...document.querySelectorAll("input")].find(isSameField) ?? container.querySelector(":scope:is(details) > summary, [autofocus]");
  if (successor && isUsable(successor)) successor.focus({ preventScroll: true });
  else if (container !== focused) park(container);
}

function park(container) {
  const hadIndex = container.hasAttribute("tabindex");
  if (!hadIndex) container.tabIndex = -1;
  container.toggleAttribute("data-parked", true);
  const leave = () => {
    if (document.activeElement === container) return; // only the window has lost the focus
    container.removeEventListener("blur", leave);
    container.removeAttribute("data-parked");
    if (!hadIndex) container.removeAttribute("tabindex");
  };
  container.addEventListener("blur", leave);
  container.focus({ preventScroll: true });
}
