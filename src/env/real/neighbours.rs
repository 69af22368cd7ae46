//! Uses the kernel's routing tables to decide whether an address is on a local subnet. In a container, such addresses
//! belong to the other containers on its networks. A connection through a published port comes from the gateway or from
//! another subnet instead.

use std::{
    fs::read_to_string,
    net::{IpAddr, Ipv4Addr},
};

/// An entry of a routing table. IPv4 addresses are stored as IPv4-mapped IPv6 addresses.
struct RoutingTableEntry {
    subnet: u128,
    prefix_bits: u32,
    gateway: Option<u128>,
}

/// Returns whether `address` is in one of this machine's subnets and is not a gateway. Returns false on systems without
/// routing tables in `/proc`.
pub(super) fn is_in_local_subnet(address: IpAddr) -> bool {
    let table = if address.is_ipv4() { "/proc/net/route" } else { "/proc/net/ipv6_route" };
    is_local_in_routing_table(&read_to_string(table).unwrap_or_default(), address)
}

fn is_local_in_routing_table(table: &str, address: IpAddr) -> bool {
    let (routes, bits): (Vec<RoutingTableEntry>, u128) = match address {
        IpAddr::V4(address) => (table.lines().filter_map(parse_ipv4_route).collect(), address.to_ipv6_mapped().into()),
        IpAddr::V6(address) => (table.lines().filter_map(parse_ipv6_route).collect(), address.into()),
    };
    let is_direct = |route: &RoutingTableEntry| {
        route.gateway.is_none() && (route.subnet ^ bits).leading_zeros() >= route.prefix_bits
    };
    routes.iter().any(is_direct) && !routes.iter().any(|route| route.gateway == Some(bits))
}

/// Parses a line of `/proc/net/route`, in which addresses are hexadecimal numbers in native byte order.
fn parse_ipv4_route(line: &str) -> Option<RoutingTableEntry> {
    let [_, subnet, gateway, _, _, _, _, mask, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    let [subnet, gateway, mask] = [subnet, gateway, mask].map(|number| u32::from_str_radix(number, 16).ok());
    let mapped = |number: u32| u128::from(Ipv4Addr::from(number.to_ne_bytes()).to_ipv6_mapped());
    let gateway = gateway.filter(|gateway| *gateway != 0).map(mapped);
    Some(RoutingTableEntry { subnet: mapped(subnet?), prefix_bits: 96 + mask?.count_ones(), gateway })
}

/// Parses a line of `/proc/net/ipv6_route`. Skips loopback routes, since one of them covers all addresses.
fn parse_ipv6_route(line: &str) -> Option<RoutingTableEntry> {
    let [subnet, prefix, _, _, gateway, .., device] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    if device == "lo" {
        return None;
    }
    let [subnet, gateway] = [subnet, gateway].map(|number| u128::from_str_radix(number, 16).ok());
    let gateway = gateway.filter(|gateway| *gateway != 0);
    Some(RoutingTableEntry { subnet: subnet?, prefix_bits: u32::from_str_radix(prefix, 16).ok()?, gateway })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_neighbours(table: &str, neighbours: &[&str], others: &[&str]) {
        let all = neighbours.iter().chain(others).copied();
        let found: Vec<_> = all.filter(|address| is_local_in_routing_table(table, address.parse().unwrap())).collect();
        assert_eq!(found, neighbours);
    }

    #[test]
    fn ipv4_neighbours_are_in_the_subnet_except_gateways() {
        let [gateway, subnet, mask] = [[172, 18, 0, 1], [172, 18, 0, 0], [255, 255, 0, 0]].map(u32::from_ne_bytes);
        let table = format!(
            "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
             eth0\t00000000\t{gateway:08X}\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
             eth0\t{subnet:08X}\t00000000\t0001\t0\t0\t0\t{mask:08X}\t0\t0\t0\n"
        );
        let others = ["172.18.0.1", "172.19.0.2", "192.168.65.1", "127.0.0.1"];
        assert_neighbours(&table, &["172.18.0.2", "172.18.255.9"], &others);
        assert_neighbours("", &[], &["172.18.0.2"]);
    }

    #[test]
    fn ipv6_neighbours_are_in_the_subnet_except_gateways() {
        let line = |subnet: u128, prefix: u8, gateway: u128, device: &str| {
            let source = 0;
            format!("{subnet:032x} {prefix:02x} {source:032x} 00 {gateway:032x} 00000100 0 0 00000001 {device}\n")
        };
        let subnet = 0xfd07 << 112;
        let table =
            [line(subnet, 64, 0, "eth0"), line(0, 0, subnet + 1, "eth0"), line(1, 128, 0, "lo"), line(0, 0, 0, "lo")];
        assert_neighbours(&table.concat(), &["fd07::2"], &["fd07::1", "fd07:0:0:1::2", "::1"]);
    }
}
