// The map of the playground, the list of its messages, and the moves in the menu of a server, a link or a message.
'use strict';

// The live page does not draw these.
messageKinds.read_request = { name: 'read request', colour: 'lead', sign: 'question' };
messageKinds.read_response = { name: 'read response', colour: 'lead', sign: 'lines', isHollow: true };

class Board {
  /** The time in which a message arrives, and that in which its response leaves. */
  static FLIGHT_MS = 200;
  /** Messages are larger than on the live page, because the reader clicks them. */
  static MESSAGE_SCALE = 1.3;
  /** At this distance from their link, messages leave it free for a click. */
  static MESSAGE_OFFSET = 15;

  #map = null;
  #picture = null;
  #menu;

  /** `onMove` receives the word of the move that the reader has chosen. */
  constructor(onMove) {
    this.#menu = new Menu('in the demo, a real cluster. See “What to try next”', (word, anchor) => {
      const list = anchor.closest('#messages') ?? this.#map.messages;
      onMove(word);
      // A message is gone after its move, so the focus passes to the oldest one.
      if (!anchor.isConnected) (list.querySelector('[aria-haspopup]') ?? $('step')).focus({ preventScroll: true });
    });
  }

  /** Draws a picture. `word` is the move that has led from the previous picture to it, if there is one. */
  draw(picture, word = null) {
    // The servers and the links stay, so that they keep the focus.
    if (picture.servers.length !== this.#map?.servers.size) this.#build(picture.servers.map(server => server.id));
    const previous = word ? this.#picture.messages : [];
    this.#picture = picture;
    this.#map.draw(picture.servers, picture.cut);
    this.#drawMessages(previous, word);
    this.#listMessages();
    this.#drawClient();
  }

  #build(ids) {
    this.#map = new ClusterMap(ids);
    this.#menu.attachToMap(this.#map, id => this.#serverMenu(id), (a, b) => this.#linkMenu(a, b));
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
      this.#menu.attach(element, () => this.#messageMenu(at));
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
      const button = add(add($('messages'), 'li'), 'button');
      addSymbol(button, message.kind);
      add(add(button, 'span', {}, `${messageTitle(message)} `), 'span', { class: 'soft' }, message.details);
      this.#menu.attach(button, () => this.#messageMenu(at));
    });
  }

  /** Draws the client in an upper corner of the map. */
  #drawClient() {
    $('map').querySelector('.client')?.remove();
    if (!this.#picture.client) return;
    const { server, command } = this.#picture.client;
    const outcome = this.#picture.client.outcome ?? 'waiting';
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

  #serverMenu(id) {
    const server = this.#picture.servers.find(server => server.id === id);
    if (server.trouble) return serverMenu(server, [restartChoice(id, `r${id}`)]);
    const choices = [crashChoice(id, `c${id}`), ['Write to it', `w${id}`], ['Get from it', `g${id}`]];
    if (server.voter && server.role !== 'leader') choices.push(['Let its timer expire', `e${id}`]);
    // The logs have room for the numbers of only one leader.
    const numbers = server.followers.map(([id, next, match]) => `server ${id}: ${progressText({ next, match })}`);
    const menu = serverMenu(server, choices);
    const hasRival = this.#picture.servers.some(other => other !== server && other.role === 'leader');
    return hasRival ? { ...menu, details: [menu.details, ...numbers].join('\n') } : menu;
  }

  #linkMenu(a, b) {
    return linkMenu(this.#picture.cut, a, b, `x${a}-${b}`, `f${a}-${b}`);
  }

  #messageMenu(at) {
    const message = this.#picture.messages[at];
    return { title: messageTitle(message), details: message.details, choices: [['Deliver it', `d${at}`], ['Drop it', `l${at}`]] };
  }
}

const messageTitle = ({ from, to, kind }) => `${from} → ${to}: ${messageKinds[kind].name}`;

/** The share of its way at which a message waits. An earlier message on the same link is further ahead. */
function shareOf(messages, at) {
  const onLink = messages.filter(({ from, to }) => from === messages[at].from && to === messages[at].to);
  const behind = onLink.length - 1 - onLink.indexOf(messages[at]);
  return .22 + behind * Math.min(.28, .7 / onLink.length);
}
