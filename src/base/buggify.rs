//! Faults at inner calls, after FoundationDB's BUGGIFY. Lower layers hide most faults of machines from the upper ones,
//! so the simulator also makes calls between the parts of a node fail or wait. Each such place is a *site*.
//!
//! A site may do only what its caller must expect anyway: a refusal stands before the call, and an error after the call
//! says that the outcome is unknown. Any task may be late.
//!
//! A site is known by its name and its [`Area`]. Injectors are kept for one thread, since the simulator runs each seed
//! on a thread of its own.

use std::{cell::RefCell, pin::Pin, sync::Weak};

use crate::probe::Area;

/// Declares a site. The first argument is the `Env`, whose constant `BUGGIFY` removes the site from a server.
///
/// | `buggify!(E, Reads, "name", ...)` | when the site strikes |
/// |---|---|
/// | nothing more | The task waits. |
/// | `answer` | The task waits, and keeps this variable on the heap meanwhile, so that its future does not grow. |
/// | `return error` | The function returns. |
/// | `\|pause\| return error` | The same, and the expression gets a [`Pause`] after which it can make the call. |
///
/// A condition may stand before the last two forms.
#[macro_export]
macro_rules! declare_site {
    ($world:ident, $area:ident, $name:literal) => {
        $crate::declare_site!(@ $world, $area, $name, Delay, true, pause, { pause.await } {})
    };
    ($world:ident, $area:ident, $name:literal, return $value:expr) => {
        $crate::declare_site!($world, $area, $name, true, return $value)
    };
    ($world:ident, $area:ident, $name:literal, |$pause:ident| return $value:expr) => {
        $crate::declare_site!($world, $area, $name, true, |$pause| return $value)
    };
    ($world:ident, $area:ident, $name:literal, $held:ident) => {
        let $held = $crate::declare_site!(
            @ $world, $area, $name, Delay, true, pause, { $crate::buggify::hold(pause, $held).await } { $held }
        );
    };
    ($world:ident, $area:ident, $name:literal, $condition:expr, return $value:expr) => {
        $crate::declare_site!(@ $world, $area, $name, Failure, $condition, _pause, { return $value; } {})
    };
    ($world:ident, $area:ident, $name:literal, $condition:expr, |$pause:ident| return $value:expr) => {
        $crate::declare_site!(@ $world, $area, $name, Delay, $condition, $pause, { return $value; } {})
    };
    (@ $world:ident, $area:ident, $name:literal, $effect:ident, $condition:expr, $pause:ident, $struck:block $spared:block) => {{
        const SITE: $crate::buggify::Site = $crate::buggify::Site {
            name: $name,
            area: $crate::probe::Area::$area,
            effect: $crate::buggify::Effect::$effect,
            file: file!(),
            line: line!(),
        };
        $crate::probe::submit!(SITE);
        if $world::BUGGIFY && $condition && let Some($pause) = $crate::buggify::strike(&SITE) $struck else $spared
    }};
}
pub use declare_site as buggify;

/// Stands for the `Env` in code that is compiled once for all worlds. A server then looks for an injector at the site,
/// so use it for work that many requests share.
pub struct AnyEnv;

impl AnyEnv {
    /// Whether sites are compiled.
    pub const BUGGIFY: bool = true;
}

/// A declared site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Site {
    /// Its name in plans. Sites are sorted by it.
    pub name: &'static str,
    /// The part of the product that it belongs to.
    pub area: Area,
    /// What it does.
    pub effect: Effect,
    /// The file that declares it, for reports only.
    pub file: &'static str,
    /// The line in that file.
    pub line: u32,
}

inventory::collect!(Site);

/// What a site does when it strikes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// A call fails at once.
    Failure,
    /// A call, its answer or background work is late.
    Delay,
}

/// Resolves when the delay of a site is over.
pub type Pause = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Decides which sites strike.
pub trait Injector {
    /// The delay, if `site` strikes now.
    fn strike(&self, site: &Site) -> Option<Pause>;
}

thread_local! {
    static INJECTORS: RefCell<Vec<Weak<dyn Injector>>> = const { RefCell::new(Vec::new()) };
}

/// All sites of this build, in the order of their names.
pub fn declared() -> Vec<Site> {
    let mut sites: Vec<_> = inventory::iter::<Site>.into_iter().copied().collect();
    sites.sort();
    sites
}

/// Asks `injector` at each site that this thread reaches, until the injector is dropped.
pub fn install(injector: Weak<dyn Injector>) {
    INJECTORS.with_borrow_mut(|injectors| {
        injectors.retain(|earlier| earlier.strong_count() > 0);
        injectors.push(injector);
    });
}

#[doc(hidden)]
pub fn strike(site: &Site) -> Option<Pause> {
    INJECTORS.with_borrow(|injectors| injectors.iter().find_map(|injector| injector.upgrade()?.strike(site)))
}

/// Resolves to `value` after `pause`.
pub fn hold<'a, T: Send + 'a>(pause: Pause, value: T) -> Pin<Box<dyn Future<Output = T> + Send + 'a>> {
    Box::pin(async move {
        pause.await;
        value
    })
}
