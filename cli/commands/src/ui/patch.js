// Updates the page in place, so that selected text and the focus survive.

// Nodes with the same key are paired in their order.
function key(node) {
  const row = node.matches?.('tr, li') ? node.querySelector('[data-key]')?.dataset.key : '';
  return `${node.nodeName} ${row} ${node.href}`;
}

// Moving such a node would lose the focus or the selection.
function isInUse(node) {
  const { anchorNode, focusNode } = getSelection();
  return [anchorNode, focusNode, document.activeElement].some((used) => node.contains(used));
}

// Replaces only the part that differs, such as the "5" of "5 seconds ago".
function patchText(node, text) {
  const old = node.data;
  const shorter = Math.min(old.length, text.length);
  let start = 0;
  while (start < shorter && old[start] === text[start]) start++;
  let end = 0;
  while (start + end < shorter && old.at(-1 - end) === text.at(-1 - end)) end++;
  node.replaceData(start, old.length - start - end, text.slice(start, text.length - end));
}

function patchNode(node, wanted) {
  if (node.isEqualNode(wanted)) return;
  if (node.nodeType === Node.TEXT_NODE) return patchText(node, wanted.data);
  for (const name of node.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) node.setAttribute(name, value);
  patchChildren(node, wanted);
}

// Makes the children of `parent` equal to those of `wanted`.
export function patchChildren(parent, wanted) {
  const unused = new Map();
  for (const node of parent.childNodes) unused.set(key(node), [...(unused.get(key(node)) ?? []), node]);
  const children = [...wanted.childNodes].map((child) => {
    const node = unused.get(key(child))?.shift();
    if (node) patchNode(node, child);
    return node ?? child;
  });
  for (const node of [...unused.values()].flat()) node.remove();

  let next = parent.firstChild;
  for (const node of children) {
    const isAhead = next?.compareDocumentPosition(node) & Node.DOCUMENT_POSITION_FOLLOWING;
    if (node === next || (isAhead && isInUse(node))) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}
