//! The command `alarm`: shows and clears alarms.

use std::io::Write;

use actd_cli::{Command, Exit, Task};
use actd_client::pb::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType, alarm_request::AlarmAction};

use crate::{connect::Call, output::Output};

pub(crate) static ALARM: Command = Command::new("alarm", "Shows and clears alarms").group(&[&DISARM, &LIST]);

static DISARM: Command = Command::new("disarm", "Clears all alarms").remote(|| Task::new(|call| alarm(call, "disarm")));

static LIST: Command = Command::new("list", "Lists all alarms").remote(|| Task::new(|call| alarm(call, "list")));

fn kind(alarm: &AlarmMember) -> &'static str {
    AlarmType::try_from(alarm.alarm).map_or("UNKNOWN", |kind| kind.as_str_name())
}

/// Formats an alarm in the same way as etcdctl.
pub(crate) fn text(alarm: &AlarmMember) -> String {
    format!("memberID:{} alarm:{}", alarm.member_id, kind(alarm))
}

async fn alarm(call: Call, name: &str) -> Result<(), Exit> {
    call.given.expect_args(0, &format!("alarm {name} command accepts no arguments"))?;
    let output = Output::of(&call)?;
    let client = call.client_with_timeout().await?;
    let get = AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
    let mut found = client.alarm(get).await?;
    if name == "disarm" {
        // Print the header of the last `Deactivate` response, not that of the `Get` response. If there are no alarms,
        // no `Deactivate` request is sent, and the header stays empty.
        found.header = None;
        let mut disarmed = Vec::new();
        for alarm in found.alarms {
            let request =
                AlarmRequest { action: AlarmAction::Deactivate.into(), member_id: alarm.member_id, alarm: alarm.alarm };
            let answer = client.alarm(request).await?;
            disarmed.extend(answer.alarms);
            found.header = answer.header;
        }
        found.alarms = disarmed;
    }
    let simple = |out: &mut Vec<u8>| found.alarms.iter().for_each(|alarm| _ = writeln!(out, "{}", text(alarm)));
    output.show("AlarmResponse", &found, simple, |fields| {
        fields.header(found.header.as_ref());
        for alarm in &found.alarms {
            fields.field("MemberID", alarm.member_id);
            fields.field("AlarmType", kind(alarm));
            fields.text.push('\n');
        }
    })
}
