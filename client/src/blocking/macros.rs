//! Macros for methods that only delegate. Each type here holds the async type of the same name in
//! `inner`, and the client's threads in `runtime`.

/// Generates builder setters that delegate to the async builder.
macro_rules! settings {
    ($builder:ident { $(fn $method:ident($($argument:ident: $type:ty),*);)* }) => {
        impl $builder {$(
            #[doc = $crate::blocking::macros::see!($builder, $method)]
            pub fn $method(mut self, $($argument: $type),*) -> $builder {
                self.inner = self.inner.$method($($argument),*);
                self
            }
        )*}
    };
}

/// Generates methods that block on the async method of the same name.
macro_rules! waiting {
    ($name:ident { $(
        fn $method:ident(self: $receiver:ty $(, $argument:ident: $type:ty)*) -> Result<$output:ty>;
    )* }) => {
        impl $name {$(
            #[doc = $crate::blocking::macros::see!($name, $method)]
            // Compiled only for applications that call it.
            #[inline]
            pub fn $method(self: $receiver $(, $argument: $type)*) -> $crate::Result<$output> {
                self.runtime.wait(self.inner.$method($($argument),*))
            }
        )*}
    };
}

/// Generates methods that delegate to non-async methods. They enter the runtime, because some spawn
/// a task.
macro_rules! immediate {
    ($name:ident { $(
        fn $method:ident(self: $receiver:ty $(, $argument:ident: $type:ty)*) -> $output:ty;
    )* }) => {
        impl $name {$(
            #[doc = $crate::blocking::macros::see!($name, $method)]
            pub fn $method(self: $receiver $(, $argument: $type)*) -> $output {
                let _entered = self.runtime.enter();
                self.inner.$method($($argument),*)
            }
        )*}
    };
}

/// The documentation of a method: a link to the async one.
macro_rules! see {
    ($name:ident, $method:ident) => {
        concat!(
            "See [`ringmq::",
            stringify!($name),
            "::",
            stringify!($method),
            "`](crate::",
            stringify!($name),
            "::",
            stringify!($method),
            ")."
        )
    };
}

pub(super) use {immediate, see, settings, waiting};
