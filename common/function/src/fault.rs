//! Why a call has no result.

/// The class of a [`Fault`], for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// The function trapped, as after a panic or a stack overflow.
    Trap,
    /// It ran out of fuel.
    Fuel,
    /// It ran out of memory.
    Memory,
    /// It returned a buffer outside its memory, or an undefined result.
    Interface,
    /// The message could not be given to it.
    Message,
    /// The engine rejected the module, or panicked.
    Engine,
}

impl FaultKind {
    /// All kinds, in the order of their discriminants.
    pub const ALL: [FaultKind; 6] = [
        FaultKind::Trap,
        FaultKind::Fuel,
        FaultKind::Memory,
        FaultKind::Interface,
        FaultKind::Message,
        FaultKind::Engine,
    ];

    /// The value of the label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            FaultKind::Trap => "trap",
            FaultKind::Fuel => "fuel",
            FaultKind::Memory => "memory",
            FaultKind::Interface => "interface",
            FaultKind::Message => "message",
            FaultKind::Engine => "engine",
        }
    }
}

/// A call that failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct Fault {
    /// Its class.
    pub kind: FaultKind,
    /// What happened, with the limit if one was exceeded.
    pub reason: String,
}

impl Fault {
    /// A fault of this kind.
    pub fn new(kind: FaultKind, reason: impl Into<String>) -> Fault {
        Fault { kind, reason: reason.into() }
    }
}
