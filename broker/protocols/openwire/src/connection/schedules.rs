//! Lists, cancels and resumes scheduled messages, as a message to the scheduler's topic asks.

use magnetar_broker_metadata::access::{Denied, Permission, StoredCaller, audit};
use magnetar_broker_queue::Request;
use magnetar_broker_queue::schedules::{self, ScheduleAction, ScheduleOrder, Target};
use magnetar_proto_openwire::Map;
use magnetar_proto_openwire::message::MessageFields;

use super::{Connection, Handled};
use crate::exception::{Code, Exception};
use crate::names;
use crate::scheduling::{JOB_ID, number, text};

const ACTION: &str = "AMQ_SCHEDULER_ACTION";

impl Connection<'_> {
    pub(super) async fn manage_schedules(&mut self, fields: &MessageFields) -> Handled {
        let properties = fields.properties.clone().map(Map::decode).transpose();
        let properties = properties.map_err(|error| Code::MessageFormat.because(error))?.unwrap_or_default();
        let missing =
            |what: &str| Code::MessageFormat.because(format_args!("the scheduler's action needs {what}"));
        let time = |name| number(&properties, name, 0, i64::MAX).map(|ms| ms.map(i64::cast_unsigned));
        let mut order = ScheduleOrder {
            action: ScheduleAction::Cancel,
            id: None,
            sender: self.only_sender().await?,
            from_ms: time("ACTION_START_TIME")?.unwrap_or(0),
            until_ms: time("ACTION_END_TIME")?.unwrap_or(u64::MAX),
        };
        let action = text(&properties, ACTION)?;
        if matches!(action, Some("REMOVE" | "RESUME")) {
            order.id = Some(text(&properties, JOB_ID)?.ok_or_else(|| missing(JOB_ID))?.to_owned());
        }
        match action {
            Some("REMOVE" | "REMOVEALL") => {}
            Some("RESUME" | "RESUMEALL") => {
                let session = &self.client.session;
                session.check(&self.administration()).await.map_err(Exception::from)?;
                order.action = ScheduleAction::Resume(StoredCaller::of(session.caller()));
                let id = order.id.as_deref().unwrap_or("all");
                let call = format!("OpenWire resume scheduled messages ({id}) in {}", self.client.namespace);
                audit::log(session.caller(), &self.client.peer, &call, "requested", &[]);
            }
            Some("BROWSE") => {
                let mut queues = Vec::new();
                for address in
                    names::addresses(fields.reply_to.as_ref().ok_or_else(|| missing("JMSReplyTo"))?)?
                {
                    self.add_queues_of(&address, 0, &mut queues).await?;
                }
                order.action = ScheduleAction::List(queues.iter().map(|queue| Target::of(queue)).collect());
            }
            _ => {
                return Err(Code::MessageFormat
                    .because(format_args!("{ACTION} must be BROWSE, REMOVE, REMOVEALL, RESUME or RESUMEALL"))
                    .into());
            }
        }
        let log = schedules::log_of(&self.client.namespace);
        Ok(self.ask(&log, Request::Schedules(Box::new(order))).await?.map(drop).map_err(Exception::from)?)
    }

    fn administration(&self) -> Permission {
        Permission::Administer(self.client.namespace.tenant().to_owned())
    }

    /// Returns the client's role, unless it may manage the scheduled messages of all roles.
    async fn only_sender(&mut self) -> Result<Option<String>, Exception> {
        let session = &self.client.session;
        match session.check(&self.administration()).await {
            Ok(()) => Ok(None),
            Err(Denied::Forbidden { .. }) => {
                Ok(Some(session.caller().principal().unwrap_or_default().to_owned()))
            }
            Err(unknown) => Err(unknown.into()),
        }
    }
}
