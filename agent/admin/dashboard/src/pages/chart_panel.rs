//! The charts on the page of a node or pod, for the period that the user has selected.

use std::net::SocketAddr;

use crate::data::monitoring::{ChartQuery, MonitoringClient};
use crate::pages::chart::{ChartPeriod, UsageChart};

pub(crate) struct ChartPanel {
    pub(crate) period: ChartPeriod,
    /// The error says why there are no charts, in a sentence for users.
    pub(crate) charts: Result<Vec<UsageChart>, &'static str>,
}

impl ChartPanel {
    pub(crate) fn unavailable(period: ChartPeriod, reason: &'static str) -> Self {
        Self { period, charts: Err(reason) }
    }

    /// For the hour or the day, which agents keep. `charts` is `None` if the node has not answered.
    pub(crate) fn from_agent(period: ChartPeriod, charts: Option<Vec<UsageChart>>) -> Self {
        let charts = match (charts, period) {
            (None, _) => Err("The node has not reported any values."),
            (Some(charts), _) if !charts.is_empty() => Ok(charts),
            (_, ChartPeriod::Hour) => Err("The first values appear within a minute after the start."),
            _ => Err("The first values appear a quarter of an hour after the start."),
        };
        Self { period, charts }
    }

    /// `address` is `None` without the add-on.
    pub(crate) async fn from_monitoring(
        client: &MonitoringClient,
        address: Option<SocketAddr>,
        queries: Vec<ChartQuery>,
    ) -> Self {
        let charts = match address {
            Some(address) => {
                let charts = client.fetch_charts(address, queries).await;
                charts.ok_or("The monitoring add-on does not answer. Try again in a moment.")
            }
            None => Err("Two weeks need the monitoring add-on: kube-config enable-addon monitoring"),
        };
        Self { period: ChartPeriod::Weeks, charts }
    }

    /// For each period: its value in the query, its title, and whether it is selected.
    pub(crate) fn periods(&self) -> [(&'static str, &'static str, bool); 3] {
        [
            ("hour", "Last hour", self.period == ChartPeriod::Hour),
            ("day", "Last day", self.period == ChartPeriod::Day),
            ("weeks", "Two weeks", self.period == ChartPeriod::Weeks),
        ]
    }
}
