//! The exports of `raft-script` for `docs/lesson/engine.js`. Structured values are JSON, and errors are thrown as text.

use raft_script::{lesson, play};
use wasm_bindgen::prelude::wasm_bindgen;

#[wasm_bindgen]
extern "C" {
    #[wasm_bindgen(js_name = onPanic)]
    fn on_panic(message: &str);
}

/// A failed safety check panics, which ends the instance. The page receives the message first.
#[wasm_bindgen(start)]
fn start() {
    std::panic::set_hook(Box::new(|panic| on_panic(panic.payload_as_str().unwrap_or_default())));
}

/// Returns the scenes of the playground.
#[wasm_bindgen]
pub fn scenes() -> Result<String, String> {
    serde_json::to_string(&lesson::scenes()).map_err(|error| error.to_string())
}

/// Returns the text of a function, such as `paper/term.rs adopt_term`.
#[wasm_bindgen]
pub fn source(code: &str) -> Option<String> {
    lesson::source(code)
}

/// Runs a scenario script, and returns it with its actual trace.
#[wasm_bindgen]
pub fn execute(name: &str, script: &str) -> Result<String, String> {
    raft_script::execute(name, script)
}

/// A cluster in which the reader makes moves.
#[wasm_bindgen]
pub struct Play(play::Play);

#[wasm_bindgen]
impl Play {
    /// Begins after these commands, with the challenge of this scene, if it has one.
    #[wasm_bindgen(constructor)]
    pub fn new(scene: &str, commands: &str) -> Result<Self, String> {
        play::Play::new(commands, lesson::goal(scene)).map(Self)
    }

    /// Makes a move, and returns its explanation.
    pub fn make(&mut self, word: &str) -> Result<String, String> {
        serde_json::to_string(&self.0.make(word)?).map_err(|error| error.to_string())
    }

    /// Returns the present state.
    pub fn picture(&self) -> Result<String, String> {
        serde_json::to_string(&self.0.picture()).map_err(|error| error.to_string())
    }

    /// Returns the play as a scenario script.
    pub fn script(&self) -> String {
        self.0.script().to_owned()
    }
}
