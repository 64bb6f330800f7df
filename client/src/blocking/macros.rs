//! Macros for methods that only pass their arguments on. Each type here holds the async type of the
//! same name in `inner`, and the client's threads in `runtime`.

/// Settings of a builder.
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

/// Methods that wait for the async method.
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

/// Methods that do not wait, in the async type neither. Some begin a task: the runtime is there for
/// it.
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
