//! Deliberate bugs, with which the simulator proves that its checks can fail.
//!
//! The product asks [`Mutation::is_on`] at the line where the bug would be. The switch exists only in builds with debug assertions and
//! belongs to one real thread. In a release build the answer is the constant `false`, so the compiler removes the bug.

macro_rules! mutations {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A deliberate bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Mutation {
            $($(#[$doc])* $name,)*
        }

        impl Mutation {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$name,)*];
        }
    };
}

mutations! {
    /// A brick answers an fsync without syncing.
    SkipFsync,
}

#[cfg(debug_assertions)]
thread_local! {
    static ENABLED: std::cell::Cell<Option<Mutation>> = const { std::cell::Cell::new(None) };
}

impl Mutation {
    /// Whether this thread runs with this bug.
    #[inline]
    #[must_use]
    pub fn is_on(self) -> bool {
        #[cfg(debug_assertions)]
        return ENABLED.get() == Some(self);
        #[cfg(not(debug_assertions))]
        false
    }

    /// Switches this bug on for the rest of this thread's life.
    #[cfg(debug_assertions)]
    pub fn enable(self) {
        ENABLED.set(Some(self));
    }
}
