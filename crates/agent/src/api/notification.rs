//! `POST /test-notification`. The agent runs the command itself, so that the test has the user and the restrictions of its service.

use super::Api;
use super::answer::Answer;
use crate::notify::DeliveryError;

impl Api {
    pub(super) async fn test_notification(&self) -> Answer {
        let result = match self.configuration.as_ref().map(|it| it.borrow().clone()) {
            Some(effective) => self.courier.test(&effective.local).await,
            None => Err(DeliveryError::Unset),
        };
        match result {
            Ok(()) => Answer::text(200, "sent"),
            Err(error @ DeliveryError::Unset) => Answer::text(412, error.to_string()),
            Err(error) => Answer::text(502, error.to_string()),
        }
    }
}
