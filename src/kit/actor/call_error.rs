//! The kinds of errors with which the calls of clients end. Counters, the audit log and problems go by the kind, never
//! by the text.

/// Defines the enum, with the words by which a problem names each kind.
macro_rules! call_errors {
    ($($(#[$doc:meta])* $variant:ident, $id:literal, $words:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum CallError {
            $($(#[$doc])* $variant,)*
        }

        impl CallError {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            pub fn id(self) -> &'static str {
                match self { $(Self::$variant => $id,)* }
            }

            pub fn words(self) -> &'static str {
                match self { $(Self::$variant => $words,)* }
            }
        }
    };
}

call_errors! {
    Overload, "overload", "too many requests";
    /// Load shedding has rejected the call.
    Shed, "shed", "too many requests for an overloaded member";
    /// The client uses more than its share of the memory.
    AboveShare, "above_share", "too many requests from this client";
    RateLimit, "rate_limit", "rate limit reached";
    PrefixFull, "prefix_full", "prefix is full";
    Timeout, "timeout", "request timed out";
    NoLeader, "no_leader", "no leader";
    NoSpace, "no_space", "database space exceeded";
    Internal, "internal", "internal error";
    /// For example, the member has stepped aside.
    Unavailable, "unavailable", "unavailable";
    /// A password, a token or a permission is missing or wrong.
    Denied, "denied", "access denied";
    /// The client has stopped waiting.
    Deadline, "deadline", "deadline exceeded";
    Learner, "learner", "rpc not supported for learner";
    TooLarge, "too_large", "request is too large";
    Compacted, "compacted", "required revision has been compacted";
    FutureRevision, "future_revision", "required revision is a future revision";
    LeaseNotFound, "lease_not_found", "requested lease not found";
    Invalid, "invalid", "invalid request";
    Other, "other", "another error";
}

impl CallError {
    /// Whether only a change of the client helps, and no other problem reports this kind.
    pub fn is_mistake(self) -> bool {
        use CallError::*;
        match self {
            Deadline | Learner | TooLarge | Compacted | FutureRevision | LeaseNotFound | Invalid | Other => true,
            Overload | Shed | AboveShare | RateLimit | PrefixFull | Denied => false,
            Timeout | NoLeader | NoSpace | Internal | Unavailable => false,
        }
    }
}
