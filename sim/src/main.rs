//! `matrixkv-sim`: runs whole clusters from one seed.

mod cli;
mod twice;

// The simulated nodes leave redb by unwinding when a read meets a cold page.
#[cfg(not(panic = "unwind"))]
compile_error!("MatrixKV needs `panic = \"unwind\"`: a run would abort at its first read of a page that is not cached");

/// About a quarter of a run was spent in the system's allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    matrixkv::env::real::exit_on_signal_as_init();
    matrixkv::env::real::keep_child_exit_status();
    cli::main()
}
