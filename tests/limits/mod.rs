//! Tests how the server is shared and tuned: owners, budgets, and limits that change while it runs.

mod budgets;
mod causes;
mod changes;
pub(crate) mod knobs;
mod large_writes;
pub(crate) mod load;
#[cfg(feature = "all-tests")]
mod overload;
mod owners;
mod writes;
