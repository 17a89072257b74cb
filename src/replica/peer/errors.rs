//! The errors with which members refuse each other's calls. Both sides use the same tables: `peer_api` writes the
//! responses, and [`super::client`] reads them. Statuses and texts are the same as in etcd.

use actd_kit::web::{Response, text_error};
use actd_store::{cluster::Refusal, request::Error};
use http::StatusCode;

/// The errors of one endpoint, each with the status and the text of its HTTP response.
pub type ErrorTable = &'static [(Error, StatusCode, &'static str)];

pub const PROMOTION_ERRORS: ErrorTable = &[
    (Error::Member(Refusal::NotFound), StatusCode::NOT_FOUND, "membership: ID not found"),
    (Error::Member(Refusal::Removed), StatusCode::NOT_FOUND, "membership: ID not found"),
    (
        Error::Member(Refusal::NotLearner),
        StatusCode::PRECONDITION_FAILED,
        "membership: can only promote a learner member",
    ),
    (
        Error::LearnerNotReady,
        StatusCode::PRECONDITION_FAILED,
        "etcdserver: can only promote a learner member which is in sync with leader",
    ),
];

/// Only actd has this endpoint.
pub const JOIN_ERRORS: ErrorTable =
    &[(Error::Member(Refusal::TooManyLearners), StatusCode::PRECONDITION_FAILED, "too many learners")];

/// Marks the refusal of a member that wants to join without a certificate.
pub const NEEDS_CERTIFICATE_HEADER: &str = "x-actd-needs-certificate";

pub const RENEWAL_ERRORS: ErrorTable = &[(Error::LeaseNotFound, StatusCode::NOT_FOUND, "lease not found")];

pub const TIME_TO_LIVE_ERRORS: ErrorTable = &[
    (Error::LeaseNotFound, StatusCode::NOT_FOUND, "lease not found"),
    (Error::LeaderChanged, StatusCode::INTERNAL_SERVER_ERROR, "not a primary lessor"),
];

/// Returns the response for an error, or `None` if the table does not contain the error.
pub fn to_response(table: ErrorTable, error: &Error) -> Option<Response> {
    let (_, status, text) = table.iter().find(|(listed, ..)| listed == error)?;
    Some(text_error(*status, text))
}

/// Returns the error for a response, or `None` if the table does not contain the response.
pub(super) fn from_response(table: ErrorTable, status: StatusCode, text: &str) -> Option<Error> {
    let (error, ..) =
        table.iter().find(|(_, listed_status, listed_text)| *listed_status == status && *listed_text == text)?;
    Some(error.clone())
}
