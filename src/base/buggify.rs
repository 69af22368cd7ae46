//! Fault injection at internal calls, modelled on FoundationDB's BUGGIFY. The lower layers hide most disk and network
//! faults from the upper ones, so the simulator also fails or delays calls between the components of a node. Each such
//! injection point is called a *site*.
//!
//! A site may only inject faults that its caller must handle anyway: a rejection before the call, an error after the
//! call that reports an unknown outcome, or a delay, which can happen to any task.
//!
//! A site is identified by its name and its [`Subsystem`]. Injectors are thread-local, since the simulator runs each
//! seed on its own thread.

use std::{
    cell::RefCell,
    pin::Pin,
    sync::{
        Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use crate::probe::Subsystem;

/// Declares a fault injection site. In a production server it costs one load of a flag.
///
/// | `buggify!(Reads, "name", ...)` | when the site fires |
/// |---|---|
/// | no further argument | The task is delayed. |
/// | `variable` | The task is delayed. The variable is boxed meanwhile, so that the task's future does not grow. |
/// | `return error` | The enclosing function returns `error`. |
/// | `\|pause\| return error` | The function returns. The expression can await `pause`, then make the call. |
///
/// The last two forms accept a condition before the `return`.
#[macro_export]
macro_rules! declare_site {
    ($subsystem:ident, $name:literal) => {
        $crate::declare_site!(@ $subsystem, $name, Delay, true, pause, { pause.await } {})
    };
    ($subsystem:ident, $name:literal, return $value:expr) => {
        $crate::declare_site!($subsystem, $name, true, return $value)
    };
    ($subsystem:ident, $name:literal, |$pause:ident| return $value:expr) => {
        $crate::declare_site!($subsystem, $name, true, |$pause| return $value)
    };
    ($subsystem:ident, $name:literal, $held:ident) => {
        let $held = $crate::declare_site!(
            @ $subsystem, $name, Delay, true, pause, { $crate::buggify::yield_after(pause, $held).await } { $held }
        );
    };
    ($subsystem:ident, $name:literal, $condition:expr, return $value:expr) => {
        $crate::declare_site!(@ $subsystem, $name, Failure, $condition, _pause, { return $value; } {})
    };
    ($subsystem:ident, $name:literal, $condition:expr, |$pause:ident| return $value:expr) => {
        $crate::declare_site!(@ $subsystem, $name, Delay, $condition, $pause, { return $value; } {})
    };
    (@ $subsystem:ident, $name:literal, $effect:ident, $condition:expr, $pause:ident, $on_fire:block $otherwise:block) => {{
        const SITE: $crate::buggify::FaultInjectionSite = $crate::buggify::FaultInjectionSite {
            name: $name,
            subsystem: $crate::probe::Subsystem::$subsystem,
            effect: $crate::buggify::FaultKind::$effect,
            file: file!(),
            line: line!(),
        };
        $crate::probe::submit!(SITE);
        if $crate::buggify::is_enabled() && $condition && let Some($pause) = $crate::buggify::try_inject(&SITE) $on_fire else $otherwise
    }};
}
pub use declare_site as buggify;

/// A fault injection site, as declared with `buggify!`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FaultInjectionSite {
    /// The name by which fault plans refer to the site. Sites are sorted by name.
    pub name: &'static str,
    /// The subsystem that the site belongs to.
    pub subsystem: Subsystem,
    /// The kind of fault that the site injects.
    pub effect: FaultKind,
    /// The source file that declares the site. Only used in reports.
    pub file: &'static str,
    /// The source line that declares the site.
    pub line: u32,
}

inventory::collect!(FaultInjectionSite);

/// The kind of fault that a site injects when it fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// The call at the fault injection site fails immediately.
    Failure,
    /// A call, its response or a background task is delayed.
    Delay,
}

/// A future that resolves when an injected delay has elapsed.
pub type InjectedDelay = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Decides which fault injection sites fire.
pub trait Injector {
    /// Returns the delay to inject if `site` should fire now, and `None` otherwise.
    fn try_inject(&self, site: &FaultInjectionSite) -> Option<InjectedDelay>;
}

/// Whether any thread of this process has ever installed an injector.
static IS_ENABLED: AtomicBool = AtomicBool::new(false);

thread_local! {
    static INJECTORS: RefCell<Vec<Weak<dyn Injector>>> = const { RefCell::new(Vec::new()) };
}

/// Returns all fault injection sites in this build, sorted by name.
pub fn all_sites() -> Vec<FaultInjectionSite> {
    let mut sites: Vec<_> = inventory::iter::<FaultInjectionSite>.into_iter().copied().collect();
    sites.sort();
    sites
}

/// Registers `injector` on this thread. Every site that the thread reaches consults it, until the injector is dropped.
pub fn install_injector(injector: Weak<dyn Injector>) {
    IS_ENABLED.store(true, Relaxed);
    INJECTORS.with_borrow_mut(|injectors| {
        injectors.retain(|earlier| earlier.strong_count() > 0);
        injectors.push(injector);
    });
}

#[doc(hidden)]
#[inline]
pub fn is_enabled() -> bool {
    IS_ENABLED.load(Relaxed)
}

/// Asks this thread's injectors whether `site` fires now. If so, returns the delay to inject.
#[doc(hidden)]
pub fn try_inject(site: &FaultInjectionSite) -> Option<InjectedDelay> {
    INJECTORS.with_borrow(|injectors| injectors.iter().find_map(|injector| injector.upgrade()?.try_inject(site)))
}

/// Returns a boxed future that yields `value` once `pause` has elapsed.
pub fn yield_after<'a, T: Send + 'a>(pause: InjectedDelay, value: T) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(async move {
        pause.await;
        value
    })
}
