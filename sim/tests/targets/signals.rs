//! Checks that the simulator handles SIGINT and SIGTERM even as PID 1, which it is in its container image.

use std::io::{BufRead, BufReader};

use rustix::process::Signal;

use crate::init::Init;

#[test]
fn a_signal_ends_a_sweep() {
    for (signal, status) in [(Signal::INT, 130), (Signal::TERM, 143)] {
        let arguments = ["sweep", "--seeds", "0..100000", "--jobs", "1"];
        let Some(mut sweep) = Init::start(env!("CARGO_BIN_EXE_matrixkv-sim"), &arguments) else { return };
        let mut output = BufReader::new(sweep.0.stdout.take().unwrap());
        output.read_line(&mut String::new()).unwrap();
        assert_eq!(sweep.exit_status_after(signal), Some(status));
    }
}
