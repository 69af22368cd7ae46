//! The node, compiled for the real world, as `matrixkv-sim-env` compiles it for the simulated one.
//!
//! The node is generic, so its machine code lands in the crate that names a world. In a crate of its own it is
//! optimized while the command line is not, and an edit of the command line does not compile it again.

use std::pin::Pin;

use matrixkv_service::{
    config::Config,
    env::{
        Env, Signal,
        real::{ReadOnlyDisk, RealEnv},
    },
    node::{self, NodeError, NodeOptions, TakenBack},
};

/// Runs a node until it stops. The future is boxed, or it would be compiled where it is awaited.
#[inline(never)]
pub fn run_node(
    env: RealEnv,
    options: NodeOptions,
    stop: Signal,
) -> Pin<Box<dyn Future<Output = Result<(), NodeError>>>> {
    Box::pin(node::run(env, options, stop))
}

/// See [`node::take_back`].
#[doc(hidden)]
#[inline(never)]
pub fn take_back(
    env: RealEnv,
    config: Config,
    stopped: Vec<String>,
) -> Pin<Box<dyn Future<Output = Result<TakenBack, String>>>> {
    Box::pin(async move { node::take_back(&env, &ReadOnlyDisk::new(env.disk().clone()), &config, &stopped).await })
}
