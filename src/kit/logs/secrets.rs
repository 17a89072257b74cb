//! Hides passwords in settings that are logged or served.

use std::mem;

const HIDDEN: &str = "xxxxx";

/// Returns the value of the flag `name` without its password.
pub fn hide(name: &str, value: &str) -> String {
    match name {
        "discovery-password" => HIDDEN.to_owned(),
        // The value can be `name:password`.
        "discovery-user" => match value.split_once(':') {
            Some((user, _)) => format!("{user}:{HIDDEN}"),
            None => value.to_owned(),
        },
        // Such a URL is refused, but it is logged before that.
        "backup-url" => match value.split_once('?') {
            Some((url, _)) => format!("{}?{HIDDEN}", hide_in_urls(url)),
            None => hide_in_urls(value),
        },
        _ => hide_in_urls(value),
    }
}

/// Returns the arguments of this process without passwords.
pub fn command_line() -> Vec<String> {
    hide_in_arguments(std::env::args())
}

fn hide_in_arguments(arguments: impl Iterator<Item = String>) -> Vec<String> {
    // The previous argument, if it is a flag without `=`. Then this argument can be its value.
    let mut flag = String::new();
    let hide_in_argument = |argument: String| {
        let previous_flag = mem::take(&mut flag);
        if ["backup-url", "discovery-password", "discovery-user"].contains(&&*previous_flag) {
            return hide(&previous_flag, &argument);
        }
        let name = |text: &str| text.trim_start_matches('-').to_owned();
        match argument.split_once('=') {
            Some((flag, value)) if flag.starts_with('-') => format!("{flag}={}", hide(&name(flag), value)),
            _ => {
                flag = name(&argument);
                hide_in_urls(&argument)
            }
        }
    };
    arguments.map(hide_in_argument).collect()
}

/// Hides the user information in all URLs of `text`: `http://user:password@host` becomes `http://xxxxx@host`.
pub fn hide_in_urls(text: &str) -> String {
    let mut parts = text.split("://");
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |shown, part| {
        let authority_end = part.find(['/', ',', '?', '#']).unwrap_or(part.len());
        match part[..authority_end].rfind('@') {
            Some(at) => format!("{shown}://{HIDDEN}{}", &part[at..]),
            None => format!("{shown}://{part}"),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_hidden_in_every_form() {
        let line = "etcd --discovery-password=a=b -discovery-password -c --discovery-user u:p --discovery-user=u:p \
                    --discovery-user u --name u:p --initial-cluster=a=http://u:p@h:1,b=http://h:2 \
                    --discovery-endpoints https://u:p@h:1/x@y --backup-url az://b?sig=s --pre-vote";
        let shown = "etcd --discovery-password=xxxxx -discovery-password xxxxx --discovery-user u:xxxxx \
                     --discovery-user=u:xxxxx --discovery-user u --name u:p \
                     --initial-cluster=a=http://xxxxx@h:1,b=http://h:2 \
                     --discovery-endpoints https://xxxxx@h:1/x@y --backup-url az://b?xxxxx --pre-vote";
        assert_eq!(hide_in_arguments(line.split(' ').map(str::to_owned)).join(" "), shown);
    }
}
