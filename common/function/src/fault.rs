//! Failures of filter function calls.

/// The class of a [`FunctionFault`], for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FunctionFaultKind {
    /// The function trapped, as after a panic or a stack overflow.
    Trap,
    /// The function ran out of fuel.
    OutOfFuel,
    /// The function ran out of memory.
    OutOfMemory,
    /// The function returned a buffer outside its memory, or an undefined result.
    InterfaceViolation,
    /// The message could not be passed to the function.
    UnusableMessage,
    /// The engine rejected the module, or panicked.
    Engine,
}

impl FunctionFaultKind {
    /// All kinds, in the order of their discriminants.
    pub const ALL: [FunctionFaultKind; 6] = [
        FunctionFaultKind::Trap,
        FunctionFaultKind::OutOfFuel,
        FunctionFaultKind::OutOfMemory,
        FunctionFaultKind::InterfaceViolation,
        FunctionFaultKind::UnusableMessage,
        FunctionFaultKind::Engine,
    ];

    /// The value of the label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            FunctionFaultKind::Trap => "trap",
            FunctionFaultKind::OutOfFuel => "fuel",
            FunctionFaultKind::OutOfMemory => "memory",
            FunctionFaultKind::InterfaceViolation => "interface",
            FunctionFaultKind::UnusableMessage => "message",
            FunctionFaultKind::Engine => "engine",
        }
    }
}

/// Why a call of a filter function failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct FunctionFault {
    /// The class of the failure.
    pub kind: FunctionFaultKind,
    /// What happened, with the limit if one was exceeded.
    pub reason: String,
}

impl FunctionFault {
    /// A fault of this kind.
    pub fn new(kind: FunctionFaultKind, reason: impl Into<String>) -> FunctionFault {
        FunctionFault { kind, reason: reason.into() }
    }
}
