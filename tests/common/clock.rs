//! Shifts the wall clock of a server, with a library that is preloaded into it.

use std::{fs::File, os::unix::fs::FileExt, path::Path, process::Command};

pub struct Clock {
    file: File,
    /// The server must be started with these variables.
    pub env: [(&'static str, &'static str); 2],
}

impl Clock {
    /// Creates its files in `dir`. Returns `None` if `program` is static, so that it loads no library.
    pub fn new(program: &Path, dir: &Path) -> Option<Self> {
        let libraries = Command::new("ldd").arg(program).output().ok()?;
        String::from_utf8_lossy(&libraries.stdout).contains("libc.so").then_some(())?;
        let [library, file] = ["clock.so", "clock"].map(|name| &*dir.join(name).display().to_string().leak());
        let mut compiler = Command::new(super::tool("cc"));
        compiler.args([
            "-std=gnu23",
            "-shared",
            "-fPIC",
            concat!(env!("CARGO_MANIFEST_DIR"), "/clock.c"),
            "-o",
            library,
        ]);
        assert!(compiler.status().expect("run the compiler").success());
        let env = [("LD_PRELOAD", library), ("CLOCK_SHIFT_FILE", file)];
        let clock = Self { file: File::create(file).expect("create a file"), env };
        clock.shift(0);
        Some(clock)
    }

    pub fn shift(&self, seconds: i64) {
        self.file.write_all_at(&seconds.to_ne_bytes(), 0).expect("write the file");
    }
}
