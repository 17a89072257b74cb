//! The address under which other machines reach this one.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket},
};

/// Returns the source address of the machine's default route. Prefers IPv4. To find the address, connects a UDP socket,
/// which looks up the route and sends nothing.
pub fn default_host() -> io::Result<IpAddr> {
    // These addresses are reserved for documentation. No network has a specific route to them, so the default route
    // applies.
    let v4 = source_address(Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(198, 51, 100, 1).into());
    v4.or_else(|e| {
        let v6 = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);
        source_address(Ipv6Addr::UNSPECIFIED.into(), v6.into()).map_err(|_| e)
    })
}

fn source_address(unspecified: IpAddr, destination: IpAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((unspecified, 0))?;
    socket.connect((destination, 9))?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_host_is_an_address_of_this_machine() {
        // A machine without a default route has no default host.
        let Ok(host) = default_host() else { return };
        assert!(!host.is_loopback() && !host.is_unspecified(), "{host}");
        UdpSocket::bind((host, 0)).expect("the address belongs to this machine");
    }
}
