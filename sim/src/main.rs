//! `matrixkv-sim`: runs whole clusters from one seed.

mod cli;

// A simulated node unwinds out of redb when a read needs a page that is not cached.
#[cfg(not(panic = "unwind"))]
compile_error!("MatrixKV needs `panic = \"unwind\"`: a run would abort at its first read of a page that is not cached");

/// With the system allocator, about a quarter of a run's time goes to allocation.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    matrixkv::env::real::exit_on_signal_as_init();
    matrixkv::env::real::keep_child_exit_status();
    cli::main()
}
