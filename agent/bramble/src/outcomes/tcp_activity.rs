//! Judges the outgoing TCP connections of a network namespace by the texts in `/proc/net`.

use std::collections::BTreeSet;

const SYN_SENT: &str = "02";
const LISTEN: &str = "0A";
/// ESTABLISHED, FIN_WAIT2 and TIME_WAIT.
const WORKING_STATES: [&str; 3] = ["01", "05", "06"];

/// A workload gets the greatest verdict of its pods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionVerdict {
    #[default]
    Unknown,
    AllFail,
    SomeWork,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TcpCounters {
    outgoing: i64,
    incoming: i64,
    failed_handshakes: i64,
    /// Of both directions. The forwarder accepts a client, and resets the connection if no endpoint answers.
    received_resets: i64,
}

impl TcpCounters {
    /// `text` has the files `snmp` and `netstat`, in which a line of values follows each line of names.
    pub fn parse(text: &str) -> Option<Self> {
        let counter = |name: &str| {
            let mut lines = text.lines();
            let column = lines.find_map(|line| line.split(' ').position(|word| word == name))?;
            lines.next()?.split(' ').nth(column)?.parse::<i64>().ok()
        };
        Some(Self {
            outgoing: counter("ActiveOpens")?,
            incoming: counter("PassiveOpens")?,
            failed_handshakes: counter("AttemptFails")? - counter("EmbryonicRsts")?,
            received_resets: counter("EstabResets")?
                - counter("TCPAbortOnClose")?
                - counter("TCPAbortOnData")?,
        })
    }

    /// `read_sockets` is called only after an attempt, because the kernel walks through all sockets of the machine for it.
    pub fn judge_since(
        self,
        earlier: Self,
        read_sockets: impl FnOnce() -> OutgoingSockets,
    ) -> ConnectionVerdict {
        let (outgoing, incoming) = (self.outgoing - earlier.outgoing, self.incoming - earlier.incoming);
        let failures = (self.failed_handshakes - earlier.failed_handshakes).max(0);
        let resets = (self.received_resets - earlier.received_resets).max(0);
        if outgoing <= 0 && failures == 0 {
            return ConnectionVerdict::Unknown;
        }
        let sockets = read_sockets();
        let connected = outgoing - failures - sockets.connecting;
        // Visitors and probes can cause resets too.
        let may_be_visitors = resets == incoming && failures == 0;
        let were_all_reset = resets - incoming >= connected || (resets == connected && !may_be_visitors);
        if sockets.working > 0 || connected > resets {
            ConnectionVerdict::SomeWork
        } else if connected <= 0 || were_all_reset {
            ConnectionVerdict::AllFail
        } else {
            ConnectionVerdict::Unknown
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct OutgoingSockets {
    connecting: i64,
    working: i64,
}

impl OutgoingSockets {
    /// `text` has the files `tcp` and `tcp6`. Connections within the pod do not count as working.
    pub fn parse(text: &str) -> Self {
        let rows = text.lines().filter_map(|line| {
            let mut words = line.split_whitespace().skip(1);
            let ((address, port), (peer, _)) =
                (words.next()?.split_once(':')?, words.next()?.split_once(':')?);
            Some((port, address == peer, words.next()?))
        });
        let server_ports: BTreeSet<&str> =
            rows.clone().filter_map(|(port, _, state)| (state == LISTEN).then_some(port)).collect();
        let mut sockets = Self::default();
        for (port, is_internal, state) in rows {
            sockets.connecting += i64::from(state == SYN_SENT);
            sockets.working +=
                i64::from(WORKING_STATES.contains(&state) && !is_internal && !server_ports.contains(port));
        }
        sockets
    }
}

#[cfg(test)]
mod tests {
    use super::ConnectionVerdict::{AllFail, SomeWork, Unknown};
    use super::*;

    #[test]
    fn only_a_pod_without_any_working_connection_fails() {
        for (case, [outgoing, incoming, failed_handshakes, received_resets, connecting, working], verdict) in [
            ("refused", [2, 9, 2, 0, 0, 0], AllFail),
            ("reset by the forwarder", [2, 9, 0, 2, 0, 0], AllFail),
            ("refused and reset, with one visitor", [2, 1, 1, 1, 0, 0], AllFail),
            ("no answer", [1, 0, 0, 0, 1, 0], AllFail),
            ("IPv6 fallback", [4, 0, 2, 0, 0, 0], SomeWork),
            ("monitor", [20, 0, 19, 0, 0, 0], SomeWork),
            ("torrent", [50, 0, 50, 0, 0, 3], SomeWork),
            ("reset by probes", [3, 3, 0, 3, 0, 0], Unknown),
            ("only a server", [0, 5, 0, 5, 0, 0], Unknown),
        ] {
            let counters = TcpCounters { outgoing, incoming, failed_handshakes, received_resets };
            let sockets = || OutgoingSockets { connecting, working };
            assert_eq!(counters.judge_since(TcpCounters::default(), sockets), verdict, "{case}");
        }
    }

    #[test]
    fn port_checks_and_own_resets_are_no_failures() {
        let text = "Tcp: ActiveOpens PassiveOpens AttemptFails EstabResets\nTcp: 9 8 7 6\n\
            TcpExt: EmbryonicRsts TCPAbortOnData TCPAbortOnClose\nTcpExt: 3 2 1\n";
        let counters = TcpCounters { outgoing: 9, incoming: 8, failed_handshakes: 4, received_resets: 3 };
        assert_eq!(TcpCounters::parse(text), Some(counters));
        assert_eq!(TcpCounters::parse(""), None);
    }

    #[test]
    fn incoming_and_internal_sockets_are_left_out() {
        let text = "sl local_address rem_address st
            0: 00000000:0050 00000000:0000 0A
            1: 0200010A:0050 0100010A:9000 01
            2: 0100007F:9001 0100007F:0050 01
            3: 0200010A:9002 0300010A:1538 06
            4: 0200010A:9003 0400010A:1538 02";
        assert_eq!(OutgoingSockets::parse(text), OutgoingSockets { connecting: 1, working: 1 });
    }
}
