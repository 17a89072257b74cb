//! The command `txn`: reads a transaction from standard input and executes it. The input has three parts: comparisons,
//! requests to execute if all comparisons are true, and requests to execute otherwise. An empty line ends each part.

use std::io::{self, BufRead, Write};

use actd_cli::{Command, Exit, Task, exit::BAD_INPUT, go, parse_line};
use actd_client::pb::etcdserverpb::{
    Compare, RequestOp, TxnRequest, TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    request_op::Request,
    response_op::Response,
};
use clap::Args;

use super::kv;
use crate::{
    connect::Call,
    output::{Fields, Output},
};

pub(crate) static TXN: Command = Command::new(
    "txn [options]",
    "Executes several requests as one transaction\n\n\
            Reads comparisons, requests to execute if all of them are true, and requests to execute otherwise.\n\
            Each part ends with an empty line:\n\n  \
            value(\"greeting\") = \"hello\"\n\n  \
            put greeting bye\n\n  \
            get greeting\n\n\
            Comparisons have the targets create, mod, version, value and lease.",
)
.remote(|| Task::with_flags(txn));

#[derive(Args)]
struct TxnFlags {
    /// prompt for each part
    #[arg(short = 'i')]
    interactive: bool,
}

fn bad_input(text: impl Into<String>) -> Exit {
    Exit::new(BAD_INPUT, text)
}

/// Reads the next line of one part of the transaction. Returns `None` for the empty line that ends the part.
fn read_part_line(input: &mut dyn BufRead) -> Result<Option<Vec<u8>>, Exit> {
    let mut line = Vec::new();
    input.read_until(b'\n', &mut line).map_err(|e| bad_input(e.to_string()))?;
    if line.last() != Some(&b'\n') {
        return Err(bad_input("EOF"));
    }
    let line = line.trim_ascii();
    Ok((!line.is_empty()).then(|| line.to_vec()))
}

/// Splits a line into words. Words can be in double quotes, with Go's escapes, or in single quotes, without escapes.
/// Returns `None` if a quoted word is invalid.
pub(crate) fn split_words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut words, mut rest) = (Vec::new(), line.trim_ascii());
    while let Some(first) = rest.first() {
        let (word, remaining) = match first {
            b'"' => go::unquote(rest)?,
            b'\'' => {
                let end = rest[1..].iter().position(|byte| *byte == b'\'')?;
                (rest[1..=end].to_vec(), &rest[end + 2..])
            }
            _ => {
                let end = rest.iter().position(|byte| b" \t".contains(byte)).unwrap_or(rest.len());
                (rest[..end].to_vec(), &rest[end..])
            }
        };
        words.push(word);
        rest = remaining.trim_ascii();
    }
    Some(words)
}

/// Parses a comparison such as `mod("key") > "0"`.
fn parse_comparison(line: &[u8]) -> Result<Compare, Exit> {
    let text = String::from_utf8_lossy(line);
    let malformed = || bad_input(format!("malformed comparison: {text}"));
    let open = line.iter().position(|byte| *byte == b'(').ok_or_else(malformed)?;
    let (target, rest) = (&line[..open], line[open + 1..].trim_ascii());
    let (key, rest) = go::unquote(rest).ok_or_else(malformed)?;
    let rest = rest.strip_prefix(b")").ok_or_else(malformed)?;
    let is_blank = |byte: &u8| b" \t".contains(byte);
    if !rest.first().is_some_and(is_blank) {
        return Err(malformed());
    }
    let rest = rest.trim_ascii();
    let end = rest.iter().position(is_blank).ok_or_else(malformed)?;
    let result = match &rest[..end] {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b"<" => CompareResult::Less,
        b">" => CompareResult::Greater,
        _ => return Err(malformed()),
    };
    let (value, _) = go::unquote(rest[end..].trim_ascii()).ok_or_else(malformed)?;
    let number = || {
        let value = String::from_utf8_lossy(&value);
        go::parse_int(&value, 10).map_err(|_| bad_input(format!("invalid txn compare request: {text}")))
    };
    let (target, union) = match target {
        b"ver" | b"version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        b"c" | b"create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        b"m" | b"mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        b"val" | b"value" => (CompareTarget::Value, TargetUnion::Value(value.clone().into())),
        b"lease" => (CompareTarget::Lease, TargetUnion::Lease(number()?)),
        other => {
            let target = String::from_utf8_lossy(other);
            return Err(bad_input(format!("malformed comparison: {text} (unknown target {target})")));
        }
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(union),
        ..Default::default()
    })
}

/// Parses a request such as `put key value`.
async fn parse_request(line: &[u8]) -> Result<RequestOp, Exit> {
    let text = String::from_utf8_lossy(line);
    let invalid = || bad_input(format!("invalid txn request: {text}"));
    let mut words = split_words(line).ok_or_else(invalid)?;
    if words.len() < 2 {
        // etcdctl says "compare" here, although this line is not a comparison.
        return Err(bad_input(format!("invalid txn compare request: {text}")));
    }
    let name = String::from_utf8_lossy(&words.remove(0)).into_owned();
    let command = [&kv::PUT, &kv::GET, &kv::DEL].into_iter().find(|command| command.name().starts_with(&name));
    let command = command.ok_or_else(invalid)?;
    let invalid_flags = |reason| {
        eprintln!("{reason}");
        invalid()
    };
    let request = match command.name() {
        "put" => {
            let (given, flags) = parse_line(words, false).map_err(invalid_flags)?;
            Request::RequestPut(kv::put_request(&given, &flags, &mut io::empty())?)
        }
        "get" => {
            let (given, flags) = parse_line(words, false).map_err(invalid_flags)?;
            Request::RequestRange(kv::range_request(&given, &flags)?)
        }
        _ => {
            let (given, flags) = parse_line(words, false).map_err(invalid_flags)?;
            Request::RequestDeleteRange(kv::delete_request(&given, &flags).await?)
        }
    };
    Ok(RequestOp { request: Some(request) })
}

async fn read_transaction(input: &mut dyn BufRead, is_interactive: bool) -> Result<TxnRequest, Exit> {
    let ask = |text| {
        if is_interactive {
            println!("{text}")
        }
    };
    let mut request = TxnRequest::default();
    ask("compares:");
    while let Some(line) = read_part_line(input)? {
        request.compare.push(parse_comparison(&line)?);
    }
    ask("success requests (get, put, del):");
    while let Some(line) = read_part_line(input)? {
        request.success.push(parse_request(&line).await?);
    }
    ask("failure requests (get, put, del):");
    while let Some(line) = read_part_line(input)? {
        request.failure.push(parse_request(&line).await?);
    }
    Ok(request)
}

fn append_txn(output: &Output, out: &mut Vec<u8>, response: &TxnResponse) {
    out.extend_from_slice(if response.succeeded { b"SUCCESS\n" } else { b"FAILURE\n" });
    for response in response.responses.iter().filter_map(|op| op.response.as_ref()) {
        _ = writeln!(out);
        match response {
            Response::ResponsePut(put) => kv::append_put(output, out, put),
            Response::ResponseRange(range) => kv::append_range(output, out, range, false),
            Response::ResponseDeleteRange(delete) => kv::append_delete(output, out, delete),
            Response::ResponseTxn(txn) => append_txn(output, out, txn),
        }
    }
}

fn txn_fields(fields: &mut Fields, response: &TxnResponse) {
    fields.header(response.header.as_ref());
    fields.field("Succeeded", response.succeeded);
    for response in response.responses.iter().filter_map(|op| op.response.as_ref()) {
        match response {
            Response::ResponsePut(put) => kv::put_fields(fields, put),
            Response::ResponseRange(range) => kv::range_fields(fields, range),
            Response::ResponseDeleteRange(delete) => kv::delete_fields(fields, delete),
            Response::ResponseTxn(txn) => txn_fields(fields, txn),
        }
    }
}

async fn txn(call: Call, flags: TxnFlags) -> Result<(), Exit> {
    call.given.expect_args(0, "txn command does not accept argument")?;
    let output = Output::of(&call)?;
    let request = read_transaction(&mut io::BufReader::new(io::stdin()), flags.interactive).await?;
    let response = call.client().await?.txn(request).await?;
    let append_txn = |out: &mut Vec<u8>| append_txn(&output, out, &response);
    output.show("TxnResponse", &response, append_txn, |fields| txn_fields(fields, &response))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<TxnRequest, Exit> {
        let mut input = text.as_bytes();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(read_transaction(&mut input, false))
    }

    #[test]
    fn transactions_have_the_syntax_of_etcdctl() {
        let text = "mod(\"a b\") > \"0\"\nvalue( `k`) = \"\\x41\" ignored\n\nput k \"v 1\" --prev-kv\ng 'x y'\n\ndel k\n\nrest";
        let request = parse(text).unwrap();
        assert_eq!((request.compare.len(), request.success.len(), request.failure.len()), (2, 2, 1));
        assert_eq!(&request.compare[0].key[..], b"a b");
        assert_eq!(request.compare[1].target_union, Some(TargetUnion::Value("A".into())));
        let Some(Request::RequestPut(put)) = &request.success[0].request else { panic!("{request:?}") };
        assert_eq!((&put.key[..], &put.value[..], put.prev_kv), (&b"k"[..], &b"v 1"[..], true));
        let Some(Request::RequestRange(range)) = &request.success[1].request else { panic!("{request:?}") };
        assert_eq!(&range.key[..], b"x y");
    }

    #[test]
    fn invalid_transactions_fail_with_the_errors_of_etcdctl() {
        for (text, code, error) in [
            ("", 3, "EOF"),
            ("\n\n", 3, "EOF"),
            ("k\n\n\n\n", 3, "malformed comparison: k"),
            ("mod(\"k\")=\"0\"\n\n\n\n", 3, "malformed comparison: mod(\"k\")=\"0\""),
            ("mod(\"k\") >= \"0\"\n\n\n\n", 3, "malformed comparison: mod(\"k\") >= \"0\""),
            ("x(\"k\") = \"0\"\n\n\n\n", 3, "malformed comparison: x(\"k\") = \"0\" (unknown target x)"),
            ("mod(\"k\") = \"a\"\n\n\n\n", 3, "invalid txn compare request: mod(\"k\") = \"a\""),
            ("\nput\n\n\n", 3, "invalid txn compare request: put"),
            ("\nhelp get\n\n\n", 3, "invalid txn request: help get"),
            ("\nget k --x\n\n\n", 3, "invalid txn request: get k --x"),
            (
                "\nget k --prefix --from-key\n\n\n",
                128,
                "`--prefix` and `--from-key` cannot be set at the same time, choose one",
            ),
        ] {
            let exit = parse(text).unwrap_err();
            assert_eq!((exit.code, &exit.text[..]), (code, error), "{text:?}");
        }
    }
}
