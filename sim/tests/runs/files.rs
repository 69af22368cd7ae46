//! Checks that plans, profiles, targets and histories are read in the encodings and line endings that editors produce.

use std::{
    fs,
    path::{Path, PathBuf},
};

use matrixkv_sim::{foreign::TargetFile, linear::History, plan::Profile, plan_file::PlanFile, run::Options};

use crate::support::passes;

/// Saves `text` with various byte order marks, encodings and line endings, in files whose names start with `name`.
fn saved(name: &str, text: &str) -> [PathBuf; 4] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let wide = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let forms =
        [("lf", text.into()), ("cr", text.replace('\n', "\r").into()), ("crlf", windows.into()), ("wide", wide)];
    forms.map(|(form, bytes): (_, Vec<u8>)| {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{form}"));
        fs::write(&path, bytes).unwrap();
        path
    })
}

#[test]
fn the_plan_of_the_manual_runs() {
    let page = include_str!("../../../docs/testing/simulation.md");
    let text = page.split("```toml\n").find(|block| block.starts_with("[[fault]]")).unwrap().split("```").next();
    let [file, others @ ..] = saved("plan", text.unwrap()).map(|path| PlanFile::read(&path).unwrap());
    assert!(others.iter().all(|other| *other == file));
    passes(Options::of_plan(file.knobs, file.plan));
}

#[test]
fn a_command_of_several_lines_has_no_cr() {
    let text = "nodes = 1\nclient.protocol = 'redis'\nstart = '''\ncd {folder}\nexec store {port}\n'''\n";
    for path in saved("target", text) {
        let target: TargetFile = path.to_str().unwrap().parse().unwrap();
        assert!(format!("{target:?}").contains(r"cd {folder}\nexec store {port}\n"), "{target:?}");
    }
}

#[test]
fn profiles_and_histories_are_read_in_each_form() {
    for path in saved("profile", "about = ''\n[faults]\nkill = { chance = 1.0, most = 2 }\n") {
        assert_eq!(path.to_str().unwrap().parse::<Profile>().unwrap().kinds().collect::<Vec<_>>(), ["kill"]);
    }
    let event = |kind| format!("{{\"process\":0,\"type\":\"{kind}\",\"f\":\"set\",\"key\":\"ü\",\"value\":\"1\"}}\n\n");
    for path in saved("history", &["invoke", "ok"].map(event).concat()) {
        assert_eq!(History::open(&path).unwrap().operations.len(), 1, "{}", path.display());
    }
}

#[test]
#[ignore = "long: run by `.ci/run`"]
fn a_plan_is_swept_over_seeds_and_shrunk_within_its_runs() {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("outside-of-a-checkout");
    fs::create_dir_all(&folder).unwrap();
    let simulate = |plan: &str, arguments: &[&str]| {
        fs::write(folder.join("plan.toml"), format!("knobs.clients = 1\nend-at = '12s'\n{plan}")).unwrap();
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_matrixkv-sim"));
        let output = command.current_dir(&folder).args(arguments).args(["--plan", "plan.toml"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let cut = "fault = [{ at = '5s', fault = 'cut-pair', a = 'leader of key k003', b = 'node4' }]";
    let swept = simulate(cut, &["sweep", "--seeds", "3..5"]);
    assert!(swept.contains("\n2 seeds in") && swept.contains("fault cut-pair"), "{swept}");

    let outage = "fault = [{ at = '3s', fault = 'cut-all' }]\nserving = [{ from = '5s', until = '7s' }]";
    let shrunk = simulate(outage, &["shrink", "--runs", "5", "--tries", "3"]);
    assert!(shrunk.contains("after 4 runs (the limit)"), "{shrunk}");
    assert!(folder.join("seed-1.toml").is_file() && !folder.join("sim").exists());
}

#[test]
fn a_bad_file_is_refused_in_plain_text() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("bad-file.toml");
    let refusal = |command: &[&str]| {
        let output = std::process::Command::new(env!("CARGO_BIN_EXE_matrixkv-sim")).args(command).arg(&path).output();
        let output = output.unwrap();
        assert_eq!(output.status.code(), Some(2), "{command:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    for command in [["run", "--plan"], ["chaos", "--target"]] {
        fs::write(&path, "\"a\\u001b[31m\" = 1\n").unwrap();
        let error = refusal(&command);
        assert!(error.contains("[31m") && !error.contains('\x1b'), "{error:?}");
        fs::File::create(&path).unwrap().set_len(17 << 20).unwrap();
        assert!(refusal(&command).contains("larger than the limit"), "{command:?}");
    }
    let plan = "[[client]]\nclient = 0\nasks = ['node0: set 2 to 99999999999 bytes']\n";
    assert!(PlanFile::parse(plan).unwrap_err().contains("at most 16777216 bytes"));
    assert!(PlanFile::parse("knobs.large-value-bytes = 99999999999").unwrap_err().contains("large-value-bytes"));
}
