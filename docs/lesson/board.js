// The map of the lesson, the list of its messages, and the menu that a click on a server, a link or a message opens.
'use strict';

class Board {
  /** The time in which a message arrives, and that in which its response leaves. */
  static FLIGHT_MS = 200;
  /** Messages are larger than on the live page, because the reader clicks them. */
  static MESSAGE_SCALE = 1.3;
  /** At this distance from their link, messages leave it free for a click. */
  static MESSAGE_OFFSET = 15;

  #map = null;
  #picture = null;
  #onMove;

  /** `onMove` receives the word of the move that the reader has chosen. */
  constructor(onMove) {
    this.#onMove = onMove;
  }

  /** Draws a picture. `word` is the move that has led from the previous picture to it, if there is one. */
  draw(picture, word = null) {
    // The servers and the links stay, so that they keep the focus.
    if (picture.servers.length !== this.#map?.servers.size) this.#build(picture.servers.map(server => server.id));
    const previous = word ? this.#picture.messages : [];
    this.#picture = picture;
    this.#map.draw(picture.servers, picture.cut);
    for (const { a, b, element } of this.#map.links) {
      element.setAttribute('aria-label', `Link ${a}–${b}${isCut(picture.cut, a, b) ? ', cut' : ''}`);
    }
    this.#drawMessages(previous, word);
    this.#listMessages();
    this.#drawClient();
  }

  #build(ids) {
    this.#map = new ClusterMap(ids);
    for (const [id, element] of this.#map.servers) {
      element.prepend(add(element, 'circle', { class: 'target', r: ClusterMap.SERVER_RADIUS + 5 }));
      this.#makeButton(element, () => this.#serverMenu(id));
    }
    for (const { a, b, element } of this.#map.links) this.#makeButton(element, () => this.#linkMenu(a, b));
    // This is the order of the Tab key: servers, links, messages.
    $('map').prepend(...this.#map.servers.values());
    this.#map.messages.removeAttribute('aria-hidden');
  }

  #drawMessages(previous, word) {
    const { messages, cut } = this.#picture;
    // An animation that holds its last frame would outlive its element.
    for (const animation of this.#map.messages.getAnimations({ subtree: true })) animation.cancel();
    this.#map.messages.replaceChildren();
    const arrives = at => ['t', 's', `d${at}`].includes(word);
    previous.forEach((message, at) => {
      if (!arrives(at) || reducedMotion.matches) return;
      const end = isCut(cut, message.from, message.to) ? .5 : 1;
      const { element, animation } = this.#fly(message, shareOf(previous, at), end, 0);
      animation.onfinish = () => element.remove();
    });
    // The messages that were already in flight come first.
    const waiting = previous.filter((_, at) => !arrives(at) && word !== `l${at}`).length;
    const delay = waiting < previous.length ? Board.FLIGHT_MS : 0;
    messages.forEach((message, at) => {
      const { element, animation } = this.#fly(message, 0, shareOf(messages, at), delay);
      if (at < waiting || reducedMotion.matches) animation.finish();
      element.prepend(add(element, 'circle', { class: 'target', r: 10 }));
      element.setAttribute('aria-label', messageTitle(message));
      this.#makeButton(element, () => this.#messageMenu(at));
    });
  }

  /** Draws a message that moves between two shares of its way. It is invisible at its sender. */
  #fly(message, start, end, delay) {
    const element = this.#map.addMessage(message);
    const frames = [start, end].map(share => {
      const { x, y } = this.#map.point(message.from, message.to, share, Board.MESSAGE_OFFSET);
      return { transform: `translate(${x}px, ${y}px) scale(${share === 0 ? 0 : Board.MESSAGE_SCALE})` };
    });
    return { element, animation: element.animate(frames, { duration: Board.FLIGHT_MS, delay, fill: 'both' }) };
  }

  #listMessages() {
    $('messages').replaceChildren();
    if (this.#picture.messages.length === 0) add($('messages'), 'li', { class: 'soft' }, 'None.');
    this.#picture.messages.forEach((message, at) => {
      const button = add(add($('messages'), 'li'), 'button', { 'aria-haspopup': 'dialog' });
      addSymbol(button, message.kind);
      add(add(button, 'span', {}, `${messageTitle(message)} `), 'span', { class: 'soft' }, message.details);
      button.onclick = () => this.#open(button, this.#messageMenu(at));
    });
  }

  /** Draws the client in an upper corner of the map. */
  #drawClient() {
    $('map').querySelector('.client')?.remove();
    if (!this.#picture.client) return;
    const { server, command, outcome } = this.#picture.client;
    const target = this.#map.centres.get(server);
    const top = this.#map.centres.get(1).y;
    const x = (target.x > 0 ? -1 : 1) * (top + 8);
    const y = top - 24;
    const group = add($('map'), 'g', { class: 'client', role: 'img', 'aria-label': `Client of server ${server}, ${command}: ${outcome}` });
    add(group, 'path', { d: `M${x} ${y}L${target.x} ${target.y}` });
    add(group, 'rect', { x: x - 56, y: y - 24, width: 112, height: 48, rx: 6 });
    add(group, 'text', { x, y: y - 4, 'font-weight': 600 }, `client of ${server}`);
    add(group, 'text', { x, y: y + 13 }, `${command}: ${outcome}`);
    // The server covers the end of the line.
    $('map').prepend(group);
  }

  // A choice in a menu has a label, the word of its move, and possibly the command that does the same in the demo.

  #serverMenu(id) {
    const server = this.#picture.servers.find(server => server.id === id);
    const title = `Server ${id}`;
    if (server.trouble) return { title, details: `crashed in term ${server.term}`, choices: [['Restart it', `r${id}`, `start ${id}`]] };
    const choices = [['Crash it', `c${id}`, `failProcess ${id}`], ['Write to it', `w${id}`]];
    if (server.voter && server.role !== 'leader') choices.push(['Let its timer expire', `e${id}`]);
    return { title, details: `${roleName(server)} in term ${server.term}`, choices };
  }

  #linkMenu(a, b) {
    const choice = isCut(this.#picture.cut, a, b)
      ? ['Repair it', `f${a}-${b}`, `fixLink ${a} ${b}`]
      : ['Cut it', `x${a}-${b}`, `failLink ${a} ${b}`];
    return { title: `Link ${a}–${b}`, details: '', choices: [choice] };
  }

  #messageMenu(at) {
    const message = this.#picture.messages[at];
    return { title: messageTitle(message), details: message.details, choices: [['Deliver it', `d${at}`], ['Drop it', `l${at}`]] };
  }

  /** Lets a click, Enter and Space on a part of the map open the menu that `menu` returns. */
  #makeButton(element, menu) {
    element.removeAttribute('aria-hidden');
    element.setAttribute('role', 'button');
    element.setAttribute('aria-haspopup', 'dialog');
    element.tabIndex = 0;
    element.onclick = () => this.#open(element, menu());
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
    for (const [label, word, command] of choices) {
      const button = add($('choices'), 'button', { type: 'button' }, `${label} `);
      if (command) add(button, 'code', { class: 'mono soft' }, command);
      button.onclick = () => this.#choose(anchor, word);
    }
    $('menu-command').hidden = !$('choices').querySelector('code');
    anchor.classList.add('chosen');
    $('menu').addEventListener('close', () => anchor.classList.remove('chosen'), { once: true });
    $('menu').showModal();
    placeBeside($('menu'), anchor);
  }

  #choose(anchor, word) {
    const list = anchor.closest('#messages') ?? this.#map.messages;
    $('menu').close();
    this.#onMove(word);
    // A message is gone after its move, so the focus passes to the oldest one.
    const focused = anchor.isConnected ? anchor : list.querySelector('[aria-haspopup]') ?? $('step');
    focused.focus({ preventScroll: true });
  }
}

const messageTitle = ({ from, to, kind }) => `${from} → ${to}: ${messageKinds[kind].name}`;

/** The share of its way at which a message waits. An earlier message on the same link is further ahead. */
function shareOf(messages, at) {
  const onLink = messages.filter(({ from, to }) => from === messages[at].from && to === messages[at].to);
  const behind = onLink.length - 1 - onLink.indexOf(messages[at]);
  return .22 + behind * Math.min(.28, .7 / onLink.length);
}

/** Moves a dialog below the centre of an element, or above it if the window has no room there. */
function placeBeside(dialog, anchor) {
  const MARGIN = 8;
  const GAP = 28;
  const { x, y, width, height } = anchor.getBoundingClientRect();
  const left = Math.min(x + (width - dialog.offsetWidth) / 2, innerWidth - dialog.offsetWidth - MARGIN);
  const below = y + height / 2 + GAP;
  const top = below + dialog.offsetHeight + MARGIN <= innerHeight ? below : below - 2 * GAP - dialog.offsetHeight;
  dialog.style.left = `${Math.max(MARGIN, left)}px`;
  dialog.style.top = `${Math.max(MARGIN, top)}px`;
}
