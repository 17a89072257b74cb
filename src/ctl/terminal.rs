//! Prompts for passwords.

use std::{
    io::{self, BufRead, IsTerminal, Read, Write},
    time::Duration,
};

use actd_cli::Exit;
use indicatif::{ProgressBar, ProgressStyle};
use rustix::{
    process::{Signal, getpid, kill_process},
    termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr},
};

/// Codes that a terminal sends for Ctrl-C, Ctrl-D, and the two keys that delete a character.
const INTERRUPT: u8 = 3;
const END_OF_INPUT: u8 = 4;
const DELETE: [u8; 2] = [8, 127];

/// The style of a progress bar that counts bytes.
pub(crate) const BYTES_BAR: &str = "{bar:40} {bytes} of {total_bytes}, {eta} left";

/// Returns a progress bar, which is drawn only on a terminal.
pub(crate) fn progress_bar(length: u64, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template is valid");
    let bar = ProgressBar::new(length).with_style(style);
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

/// Prompts for a password without showing the input. Returns an empty password if the input ends.
pub(crate) fn read_password(prompt: &str) -> Result<String, Exit> {
    print!("{prompt}");
    let failed = |e: io::Error| Exit::bad_args(format!("failed to ask password: {e}"));
    io::stdout().flush().map_err(failed)?;
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        let mut line = String::new();
        stdin.lock().read_line(&mut line).map_err(failed)?;
        return Ok(line.trim_end_matches(['\n', '\r']).to_owned());
    }
    let original_settings = tcgetattr(&stdin).map_err(|e| failed(e.into()))?;
    let mut no_echo_settings = original_settings.clone();
    // Receive Ctrl-C as a normal key. Otherwise it would end the program while the terminal still hides the input.
    no_echo_settings.local_modes.remove(LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG);
    tcsetattr(&stdin, OptionalActions::Now, &no_echo_settings).map_err(|e| failed(e.into()))?;
    let typed = read_typed_line(&mut stdin.lock());
    tcsetattr(&stdin, OptionalActions::Now, &original_settings).map_err(|e| failed(e.into()))?;
    println!();
    match typed.map_err(failed)? {
        Some(password) => Ok(String::from_utf8_lossy(&password).into_owned()),
        None => {
            // End the program in the same way as Ctrl-C usually does.
            let _ = kill_process(getpid(), Signal::INT);
            Err(Exit::failed("interrupted"))
        }
    }
}

/// Reads a line from the terminal, one key at a time. Returns `None` if the user presses Ctrl-C.
fn read_typed_line(input: &mut dyn Read) -> io::Result<Option<Vec<u8>>> {
    let (mut typed, mut key) = (Vec::new(), [0]);
    while input.read(&mut key)? > 0 {
        match key[0] {
            b'\n' | b'\r' | END_OF_INPUT => break,
            INTERRUPT => return Ok(None),
            key if DELETE.contains(&key) => {
                // Delete a whole UTF-8 character: all bytes from its first one on.
                let is_first_byte = |byte: &u8| *byte & 0b1100_0000 != 0b1000_0000;
                typed.truncate(typed.iter().rposition(is_first_byte).unwrap_or(0));
            }
            key => typed.push(key),
        }
    }
    Ok(Some(typed))
}

#[cfg(test)]
mod tests {
    use super::read_typed_line;

    #[test]
    fn typed_keys_are_read_as_a_line() {
        let read = |text: &str| read_typed_line(&mut text.as_bytes()).unwrap();
        assert_eq!(read("pasx\x7fs\nrest"), Some(b"pass".to_vec()));
        assert_eq!(read("\x7fpü€\x7f\x7fass"), Some(b"pass".to_vec()));
        assert_eq!(read("pa\x03"), None);
        assert_eq!(read(""), Some(Vec::new()));
    }
}
