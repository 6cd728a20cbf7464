// The menu that a click on a server, a link or a message opens, for the live page and the playground.
//
//   content = {"title": "Server 1", "details": "leader in term 2", "choices": [choice]}
//   choice = ["Crash it", action, "failProcess 1"]     the page defines the action; the demo's command is optional
'use strict';

class Menu {
  #onChoice;

  /** `where` tells the reader where the commands work. `onChoice` receives the action, and the element of the menu. */
  constructor(where, onChoice) {
    this.#onChoice = onChoice;
    const dialog = add(document.body, 'dialog', { id: 'menu', 'aria-labelledby': 'menu-title' });
    const content = add(dialog, 'div');
    add(content, 'h2', { id: 'menu-title' });
    add(content, 'p', { id: 'menu-details', class: 'soft' });
    add(content, 'div', { id: 'choices' });
    add(content, 'p', { id: 'menu-command', class: 'soft' }, `The command on the right does the same ${where}.`);
    closeOnClickBeside(dialog);
  }

  /** Gives each server and each link of a `ClusterMap` a menu. The functions return its content. */
  attachToMap(map, ofServer, ofLink) {
    for (const [id, element] of map.servers) {
      element.prepend(add(element, 'circle', { class: 'target', r: ClusterMap.SERVER_RADIUS + 5 }));
      this.attach(element, () => ofServer(id));
    }
    for (const { a, b, element } of map.links) this.attach(element, () => ofLink(a, b));
    // This is the order of the Tab key: servers, links, messages.
    $('map').prepend(...map.servers.values());
  }

  /** Lets a click, Enter and Space on an element open the menu that `content` returns. */
  attach(element, content) {
    element.removeAttribute('aria-hidden');
    element.setAttribute('role', 'button');
    element.setAttribute('aria-haspopup', 'dialog');
    element.tabIndex = 0;
    element.onclick = () => this.#open(element, content());
    element.onkeydown = event => {
      if (event.key !== 'Enter' && event.key !== ' ') return;
      event.preventDefault();
      element.onclick();
    };
  }

  #open(anchor, { title, details, choices }) {
    write($('menu-title'), title);
    write($('menu-details'), details);
    $('choices').replaceChildren();
    for (const [label, action, command] of choices) {
      const button = add($('choices'), 'button', {}, `${label} `);
      if (command) add(button, 'code', { class: 'mono soft' }, command);
      button.onclick = () => {
        $('menu').close();
        anchor.focus({ preventScroll: true });
        this.#onChoice(action, anchor);
      };
    }
    $('menu-command').hidden = !$('choices').querySelector('code');
    anchor.setAttribute('aria-expanded', true);
    $('menu').addEventListener('close', () => anchor.removeAttribute('aria-expanded'), { once: true });
    $('menu').showModal();
    placeBeside($('menu'), anchor);
  }
}

const crashChoice = (id, action) => ['Crash it', action, `failProcess ${id}`];
const restartChoice = (id, action) => ['Restart it', action, `start ${id}`];

function serverMenu(server, choices) {
  return { title: `Server ${server.id}`, details: server.trouble ?? `${roleName(server)} in term ${server.term}`, choices };
}

function linkMenu(cut, a, b, cutAction, repairAction) {
  const choice = isCut(cut, a, b) ? ['Repair it', repairAction, `fixLink ${a} ${b}`] : ['Cut it', cutAction, `failLink ${a} ${b}`];
  return { title: `Link ${a}–${b}`, details: '', choices: [choice] };
}

function closeOnClickBeside(dialog) {
  // Its child fills a dialog, so only a click beside it has this target.
  dialog.onclick = ({ target }) => target === dialog && dialog.close();
}

/** Moves a dialog below the centre of an element, or above it if the window has no room there. */
function placeBeside(dialog, anchor) {
  const MARGIN = 8;
  const GAP = 28;
  const { x, y, width, height } = anchor.getBoundingClientRect();
  const left = x + (width - dialog.offsetWidth) / 2;
  const below = y + height / 2 + GAP;
  const top = below + dialog.offsetHeight + MARGIN <= innerHeight ? below : below - 2 * GAP - dialog.offsetHeight;
  dialog.style.left = `clamp(${MARGIN}px, ${left}px, 100% - ${dialog.offsetWidth + MARGIN}px)`;
  dialog.style.top = `${Math.max(MARGIN, top)}px`;
}
