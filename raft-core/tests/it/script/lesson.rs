//! The scenes, the moves and the challenges of the playground. `examples/tests/e2e/web/lesson.js` tests its page.

use std::fs;

use raft_script::lesson::{goal, scenes, source};
use raft_script::play::{Play, Verdict};

use super::cases::LISTED;

const THREE_SERVERS: usize = 11;
const FIVE_SERVERS: usize = 12;
const TWO_LEADERS: usize = 13;
const SPLIT_VOTE: usize = 14;
const LOST_ENTRY: usize = 15;

/// Makes moves from the first step of a scene.
fn play(scene: usize, moves: &str) -> Play {
    play_from(scene, 1, moves)
}

fn play_from(scene: usize, step: usize, moves: &str) -> Play {
    let scene = &scenes()[scene - 1];
    let mut play = Play::new(&scene.steps[step - 1].commands, goal(scene.name)).unwrap();
    for word in moves.split_whitespace() {
        play.make(word).unwrap();
    }
    play
}

#[test]
fn the_lesson_has_each_scene_and_each_quoted_function() {
    let scripts = LISTED.iter().copied().filter(|name| name.starts_with("lesson_"));
    assert!(scripts.eq(scenes().iter().map(|scene| scene.name)), "update the list in script/src/lesson.rs");
    for step in scenes().iter().flat_map(|scene| &scene.steps) {
        assert!(source(step.code).is_some(), "{}", step.code);
        for setting in ["limits", "sync", "apply"] {
            assert!(!step.commands.contains(setting), "{setting} would stay in force when the reader takes over");
        }
    }
}

/// The test of the page compares its copy with the same file.
#[test]
fn a_play_is_copied_as_the_script_playground() {
    let path = super::folder().join("playground.script");
    let script = fs::read_to_string(&path).unwrap();
    let start = script.lines().take_while(|line| !line.starts_with('#'));
    let commands: Vec<&str> = start.filter(|line| line.starts_with(char::is_alphabetic)).collect();
    let mut play = Play::new(&commands.join("\n"), None).unwrap();
    for (word, _) in script.lines().filter_map(|line| line.strip_prefix("# ")?.split_once(':')) {
        play.make(word).unwrap();
    }
    assert!(play.script() == script, "copy this into {}:\n{}", path.display(), play.script());
}

#[test]
fn an_impossible_move_changes_nothing() {
    let mut play = play(THREE_SERVERS, "c3 x1-2");
    let before = play.script().to_owned();
    let malformed = ["", "é", "c", "c1 2", "c1\nheal", "x1", "t2", "<b>", "d99999999999999999999"];
    let impossible = ["c0", "c4", "c3", "r1", "e1", "e3", "w3", "g3", "x1-1", "x2-1", "x1-4", "f1-3", "d0", "l0"];
    for word in malformed.into_iter().chain(impossible) {
        assert!(play.make(word).is_err(), "{word}");
    }
    assert_eq!(play.script(), before);
}

#[test]
fn a_client_without_a_result_succeeds_once_its_server_executes_the_write() {
    let cases = [
        // Server 1 has crashed and restarted since the write.
        (LOST_ENTRY, "", "no result"),
        (LOST_ENTRY, "s s s s", "success"),
        (LOST_ENTRY, "s s s s c1", "success"),
        (THREE_SERVERS, "w1 t c1 e2 t t t t t t t t", "no result"),
        (THREE_SERVERS, "w1 t c1 e2 t t t t t t t t r1 t t t t t t t t t t", "success"),
        // A restarted server has forgotten the get.
        (THREE_SERVERS, "g1 c1 r1 t", "no result"),
    ];
    for (scene, moves, outcome) in cases {
        let picture = serde_json::to_value(play(scene, moves).picture()).unwrap();
        assert_eq!(picture["client"]["outcome"], outcome, "scene {scene}: {moves}");
    }
}

#[test]
fn a_play_has_limits() {
    for (word, limit) in [("w1", "writes"), ("e2", "messages"), ("t", "length")] {
        let mut play = play(THREE_SERVERS, "");
        let error = (0..5000).find_map(|_| play.make(word).err()).unwrap();
        assert!(error.contains(limit), "{error}");
    }
}

#[test]
fn an_expired_timer_elects_its_server_if_the_leader_is_gone() {
    for (scene, servers) in [(THREE_SERVERS, 3), (FIVE_SERVERS, 5)] {
        let cut_off: String = (2..=servers).map(|id| format!("x1-{id} ")).collect();
        // The leader has sent nothing, heartbeats, or an entry.
        for before in ["", "t t t", "w1"] {
            for fault in ["c1", "c1 r1", "c1 t t t t t", &cut_off] {
                for id in 2..=servers {
                    let moves = format!("{before} {fault} e{id} t t t t");
                    assert!(play(scene, &moves).cluster().leaders().contains(&id), "scene {scene}: {moves}");
                }
            }
        }
    }
    assert_eq!(play(THREE_SERVERS, "c1 r1 e1 t t t t").cluster().leaders(), [1]);
    assert!(play(FIVE_SERVERS, "x1-3 x1-4 x1-5 e3 t t t t").cluster().leaders().contains(&3));
}

#[test]
fn a_leader_keeps_the_followers_that_it_reaches() {
    for moves in ["e3", "x1-3 e3", "x1-3 x1-4 e3"] {
        let timer = |moves| play(FIVE_SERVERS, moves).cluster().node(2).election_timer();
        assert_eq!(timer(moves), timer(""));
        assert_eq!(play(FIVE_SERVERS, &format!("{moves} t t t t")).cluster().leaders(), [1]);
    }
}

#[test]
fn a_reader_repeats_the_elections_of_the_scenes() {
    // The scene, its step, the moves, and the winner.
    let elections = [
        (1, 5, "e2", 2),
        (3, 1, "e5", 5),
        (3, 5, "e5", 5),
        (5, 1, "e2", 2),
        (5, 2, "e2", 2),
        (8, 1, "c1 e5", 5),
        (8, 2, "c5 r1 e1 s s e1", 1),
        (8, 5, "l0 c1 r5 e5 s s e5", 5),
        (9, 4, "e2", 2),
        (16, 2, "x1-2 x1-3 e2", 2),
    ];
    for (scene, step, moves, winner) in elections {
        let play = play_from(scene, step, &format!("{moves} s s s s"));
        assert!(play.cluster().leaders().contains(&winner), "{}\nscene {scene}.{step}: {moves}", play.script());
    }
}

#[test]
fn a_reader_repeats_the_split_vote() {
    let play = play(3, "e2 e5 s s d7 s s");
    let votes = [2, 3, 4, 5].map(|id| play.cluster().node(id).voted_for().unwrap().0);
    assert_eq!(votes, [2, 2, 5, 5]);
}

#[test]
fn the_refusals_of_figure_8_are_its_main_event() {
    // Server 4 grants its pre-vote in the same step.
    let text = play_from(9, 2, "c1 r5 e5 t t t e5").make("s").unwrap().summary.text;
    assert!(text.starts_with("Server 2 refuses server 5") && text.contains("ends in a later term"), "{text}");
    let text = play_from(8, 2, "c5 e3").make("s").unwrap().summary.text;
    assert!(text.starts_with("Server 2 refuses server 3"), "{text}");
}

#[test]
fn the_chosen_server_wins_with_any_timers_or_the_sentence_has_advice_that_works() {
    let mut advised = 0;
    for (servers, seed) in [3, 5].into_iter().flat_map(|servers| (0..60).map(move |seed| (servers, seed))) {
        let start = format!("nodes {servers}\nseed {seed}\nelect 1\nrun 3\ncrash 1");
        let wins = |moves: &str| {
            let mut play = Play::new(&start, None).unwrap();
            for word in format!("{moves} t t t t").split_whitespace() {
                play.make(word).unwrap();
            }
            play.cluster().leaders() == [2]
        };
        let text = Play::new(&start, None).unwrap().make("e2").unwrap().summary.text;
        let advice = text.trim_end_matches('.').split_once("drop the requests of server ");
        assert_eq!(wins("e2"), advice.is_none(), "{start}\n{text}");
        if let Some((_, other)) = advice {
            let requests = servers - 1;
            let drops = format!("l{requests} ").repeat(requests);
            assert!(wins(&format!("e2 e{other} {drops}")), "{start}");
            advised += 1;
        }
    }
    assert!(advised > 0);
}

#[test]
fn a_challenge_is_solved_only_by_its_goal() {
    let wait = "t ".repeat(70);
    let led_by_2 = format!("c1 {} r1 {}", "t ".repeat(40), "t ".repeat(9));
    let cases = [
        (TWO_LEADERS, "x1-2 x1-3 e2 s s s", "open"),
        (TWO_LEADERS, "x1-2 x1-3 e2 s s s s", "solved"),
        (TWO_LEADERS, "x1-2 e2 s s s s", "open"),
        (TWO_LEADERS, "c1 e2 s s s s r1", "open"),
        // Links from release 0.3.0 have this solution.
        (TWO_LEADERS, "x1-2 x1-3 e2 s s e3 s s s s", "solved"),
        (TWO_LEADERS, "x1-2 x1-3 e2 s s e3 s s s s c1", "solved"),
        (TWO_LEADERS, &format!("c1 {wait}"), "open"),
        (TWO_LEADERS, &led_by_2, "open"),
        (TWO_LEADERS, &format!("{led_by_2} x1-2 x2-3 e1 s s e3 s s s s"), "solved"),
        (SPLIT_VOTE, "e1 e2 e3 s s d3", "open"),
        (SPLIT_VOTE, "e1 e2 e3 s s d3 d9", "solved"),
        // Server 1 has three votes, although it has not received them.
        (SPLIT_VOTE, "e1 e2 e3 s s s", "open"),
        (SPLIT_VOTE, "e1 s s c2 c3 c4 c5", "open"),
        // Server 4 can still decide this term.
        (SPLIT_VOTE, "e1 e2 s s d1 c4 c5", "open"),
        (SPLIT_VOTE, "e1 e2 s s d1 c1 c2 c3 c4 c5", "open"),
        (SPLIT_VOTE, "e1 e2 s s d1 c4 c5 r4 s s", "missed"),
        (SPLIT_VOTE, &wait, "missed"),
        (LOST_ENTRY, &format!("c1 r3 {wait}"), "open"),
        (LOST_ENTRY, &format!("c1 r3 {wait} r1 {wait}"), "solved"),
        // Server 3 loses an entry, but no majority had that one.
        (LOST_ENTRY, &format!("r3 {wait}"), "missed"),
        (LOST_ENTRY, &format!("c1 r3 e3 s s e3 s s s s r1 {wait}"), "solved"),
        (LOST_ENTRY, "s", "open"),
        (LOST_ENTRY, &format!("s l0 c1 r3 {wait} r1 {wait}"), "solved"),
        // Entry 3 is on a majority, although no server has committed it.
        (LOST_ENTRY, "s s", "missed"),
        (LOST_ENTRY, "s s c1 r3", "missed"),
        (LOST_ENTRY, "s s s c1 c2", "missed"),
    ];
    for (scene, moves, expected) in cases {
        let verdict = match play(scene, moves).picture().verdict.unwrap() {
            Verdict::Open => "open",
            Verdict::Missed(_) => "missed",
            Verdict::Solved(_) => "solved",
        };
        assert_eq!(verdict, expected, "scene {scene}: {moves}");
    }
}

#[test]
fn the_loss_of_another_entry_solves_nothing() {
    // The entry that the scene loses is y=1 here, and follows a committed x=1.
    let scene = &scenes()[LOST_ENTRY - 1];
    let commands = scene.steps[0]
        .commands
        .replace("propose 1 x=1", "propose 1 x=1\nrun 3\npropose 1 y=1")
        .replace(" [1 ", " [1 1 ");
    let mut play = Play::new(&commands, goal(scene.name)).unwrap();
    assert_eq!(play.cluster().log(2), [1, 1, 1]);
    for word in format!("c1 r3 {0} r1 {0}", "t ".repeat(70)).split_whitespace() {
        play.make(word).unwrap();
        assert!(matches!(play.picture().verdict, Some(Verdict::Missed(_))));
    }
    assert!(play.cluster().ids().all(|id| play.cluster().log(id).starts_with(&[1, 1, 2])));
}
