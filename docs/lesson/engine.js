// Runs the WebAssembly module of `module.js`. `raft-core/script/src/play.rs` defines the moves, and explains them.
'use strict';

/** The exports of `raft-core/script/wasm/lib.rs`. */
let raft;
let compiledModule;

async function loadModule() {
  const packed = new Blob([Uint8Array.from(atob(PACKED_MODULE), character => character.charCodeAt(0))]);
  const bytes = await new Response(packed.stream().pipeThrough(new DecompressionStream('deflate'))).arrayBuffer();
  compiledModule = await WebAssembly.compile(bytes);
  instantiate();
}

function instantiate() {
  raft = newBindings();
  raft.initSync({ module: compiledModule });
}

/** A safety check has failed. */
class Violation extends Error {}

/** The module calls this when it panics. That instance cannot be used again. */
function onPanic(message) {
  throw new Violation(message);
}

/** Returns the state of the cluster at a step of a scene. */
function pictureAt(step) {
  const play = new raft.Play(step.scene.name, step.commands);
  const picture = JSON.parse(play.picture());
  play.free();
  return picture;
}

/** A step of a scene, and the reader's moves since. The nodes are deterministic, so these determine the whole state. */
class Game {
  /** The module limits the work of a play. This limits the work of reading an address. */
  static MOVES_MAX = 2000;

  step = null;
  /** Each has its `word`, the sentence `summary`, and the sentences of all its `events`. */
  moves = [];
  /** Why the last attempted move was not made, as `{ text, isViolation }`; otherwise null. */
  failure = null;
  #play = null;

  /** Begins at a step, and makes these moves, up to the first that fails. */
  start(step, words = []) {
    this.#play?.free();
    this.#play = new raft.Play(step.scene.name, step.commands);
    this.step = step;
    this.moves = [];
    this.failure = null;
    words.every(word => this.make(word));
  }

  /** Returns whether the move was made. */
  make(word) {
    try {
      // The module also refuses a move with a string.
      if (this.moves.length >= Game.MOVES_MAX) throw 'this play has reached its maximum length';
      this.moves.push({ word, ...JSON.parse(this.#play.make(word)) });
      this.failure = null;
    } catch (error) {
      if (error instanceof Violation) this.#recover(error);
      else if (typeof error === 'string') this.failure = { text: error, isViolation: false };
      else throw error;
    }
    return this.failure === null;
  }

  /** Takes back the last move. Consecutive ticks in which nothing has changed count as one. */
  undo() {
    const lastEventful = this.moves.findLastIndex(move => !isIdleTick(move));
    const kept = Math.min(lastEventful + 1, this.moves.length - 1);
    this.start(this.step, this.words().slice(0, kept));
  }

  words() { return this.moves.map(move => move.word); }
  picture() { return JSON.parse(this.#play.picture()); }
  script() { return this.#play.script(); }

  /** Returns to the state before the failed move, in a new instance. */
  #recover(violation) {
    // The old instance must not run again, not even to free its play.
    this.#play.__destroy_into_raw();
    this.#play = null;
    instantiate();
    this.start(this.step, this.words());
    this.failure = { text: violation.message, isViolation: true };
  }
}

const isIdleTick = move => move.word === 't' && move.summary.importance === 'routine';

/** Formats moves for an address: `c1.t12.r1`, where `t12` stands for twelve ticks. */
function encodeMoves(words) {
  return words.join('.').replace(/t(\.t)+/g, ticks => `t${ticks.split('.').length}`);
}

/** Splits the moves of an address. It keeps one more than a play can have, so that the reader learns of the limit. */
function decodeMoves(text) {
  const limit = Game.MOVES_MAX + 1;
  const words = [];
  for (const word of text.split('.', limit).filter(Boolean)) {
    if (words.length >= limit) break;
    if (/^t\d{1,4}$/.test(word)) words.push(...'t'.repeat(word.slice(1)));
    // No move is this long.
    else words.push(word.length > 5 ? '?' : word);
  }
  return words.slice(0, limit);
}
