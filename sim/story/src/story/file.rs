//! The file format of a story: one command per line, each followed by its output lines, which start with `|`.

use super::{Cluster, Verdict, commands};

/// Runs the commands in a story's file. Returns the file with the output of this build, and the verdict.
pub fn run(file: &str) -> (String, Verdict) {
    let file = normalize(file);
    let script = file.trim_end();
    let mut cluster = Cluster::with_output();
    let mut story = String::new();
    let mut mistake = None;
    for (number, line) in (1..).zip(script.lines()).filter(|(_, line)| !is_output(line)) {
        cluster.try_command(line);
        story += &format!("{line}\n{}", as_output(&cluster.take_output()));
        mistake = mistake.or_else(|| Some(format!("line {number}: {}", commands::mistake(cluster.panic.as_ref()?)?)));
    }
    let mistake = mistake.or_else(|| cluster.nodes.is_empty().then(|| "it has no command `stores N`".into()));
    let verdict = Verdict { mistake, ..cluster.verdict() };
    story.extend(verdict.violations.iter().map(|violation| as_output(&violation.to_string())));
    (story, verdict)
}

/// Returns a diff of the commands whose output in `file` differs from that in `actual`, which [`run`] returned for it.
/// The result is empty if there are none.
pub fn difference(file: &str, actual: &str) -> String {
    let recorded = normalize(file);
    let [recorded, actual] = [&*recorded, actual].map(|story| Vec::from_iter(story.trim_end().lines()));
    let [recorded, actual] = [&recorded, &actual].map(|lines| Vec::from_iter(lines.chunk_by(|_, it| is_output(it))));
    let mut difference = String::new();
    let mut number = 1;
    for place in 0..recorded.len().max(actual.len()) {
        let [old, new] = [&recorded, &actual].map(|commands| commands.get(place).copied().unwrap_or_default());
        if old != new {
            let same = old.iter().zip(new).take_while(|(old, new)| old == new).count();
            difference += &format!("line {number}:\n");
            for (sign, lines) in [(' ', &old[..same]), ('-', &old[same..]), ('+', &new[same..])] {
                difference.extend(lines.iter().map(|line| format!("{sign} {line}\n")));
            }
        }
        number += old.len();
    }
    difference
}

/// Returns whether a line of a story is output. Indentation is not enough to tell, since a command may be indented too.
pub fn is_output(line: &str) -> bool {
    line.trim_start().starts_with('|')
}

fn as_output(text: &str) -> String {
    text.lines().map(|line| format!("  | {}\n", line.strip_prefix("  ").unwrap_or(line))).collect()
}

fn normalize(file: &str) -> String {
    file.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n")
}

#[cfg(test)]
mod tests {
    use super::{difference, run};

    const STORY: &str = "# Two stores.\nstores 2\n\nshard 1 2\n  | 1 opened at 5\n  | 2 opened at 5\n";

    fn check(file: &str) -> String {
        difference(file, &run(file).0)
    }

    #[test]
    fn a_story_fails_with_another_output() {
        assert_eq!(run(STORY).0, STORY);
        assert_eq!(check(STORY), "");
        let wrong = check(&STORY.replace("2 opened at 5", "2 opened at 4"));
        assert_eq!(wrong, "line 4:\n  shard 1 2\n    | 1 opened at 5\n-   | 2 opened at 4\n+   | 2 opened at 5\n");
    }

    #[test]
    fn an_indented_command_is_no_output() {
        let indented = STORY.replace("shard", "  shard");
        assert_eq!(run(&indented).0, indented);
    }

    #[test]
    fn a_violation_is_written_as_output() {
        let (story, verdict) = run("stores 1\nfrob");
        assert!(!verdict.violations.is_empty());
        assert_eq!(run(&story).0, story);
    }

    #[test]
    fn a_swap_explains_a_later_read() {
        let (story, verdict) = run("check\nstores 1\nshard 1\ntick 25 1\ntxn 1 swap a1 a=1\nrun 3\nget 1 a\nrun 3");
        assert!(story.contains("request 1 wrote") && verdict.violations.is_empty(), "{story}");
    }

    #[test]
    fn a_story_may_be_saved_on_windows_and_a_wrong_line_is_named() {
        let story = "stores 1\nshard 1\ntick 20 1\n";
        let (output, verdict) = run(story);
        assert!(output.contains("leads term") && verdict.mistake.is_none(), "{output}");
        assert_eq!(run(&format!("\u{feff}{}", story.replace('\n', "\r\n"))).0, output);
        for (wrong, why) in [
            ("stores 1\nfrob", "line 2: no such command"),
            ("stores 1\nshard 1\n  | 1 opened at 5\nfrob", "line 4: no such command"),
            ("stores x", "line 1: "),
            ("", "stores N"),
            ("transact f1 a=1 b c=3", "no such word here: b"),
            ("transact f1 wait a=1", "is missing"),
            ("step f1 two", "is no number"),
            ("stores 1\nfollow 1 a anny", "no such word here: anny"),
        ] {
            assert!(run(wrong).1.mistake.is_some_and(|mistake| mistake.contains(why)), "{wrong}");
        }
    }
}
