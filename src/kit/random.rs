//! Random numbers for secrets and ids. In the simulation, they come from the seed.

use std::io;

use crate::sim;

pub fn bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    match sim::machine() {
        Some(machine) => machine.fill_random(&mut bytes),
        None => aws_lc_rs::rand::fill(&mut bytes)
            .map_err(|_| io::Error::other("cannot get random numbers from the system"))?,
    }
    Ok(bytes)
}
