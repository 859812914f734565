//! Reads the records for HTTPS, and prepares their compare-and-set.

use std::ops::RangeInclusive;

use shoal_protocol::credentials::tls::{self, Account, Certificate, Site, TlsChange, TlsRecord};
use shoal_protocol::value::Value;
use shoal_protocol::{Key, Stamp};

use super::Store;
use super::entry::{Content, Decoded};

impl Store {
    /// Returns the records for HTTPS in a range of keys.
    pub fn tls_records(
        &self,
        keys: RangeInclusive<Key>,
    ) -> impl Iterator<Item = (Key, &TlsRecord)> {
        self.entries.range(keys).filter_map(|(key, entry)| {
            let Decoded::Content(Content::Plain(value)) = &entry.decoded else {
                return None;
            };
            if let Value::Tls(record) = &**value {
                Some((*key, record))
            } else {
                None
            }
        })
    }

    fn tls_record(&self, key: Key) -> Option<&TlsRecord> {
        self.tls_records(key..=key).next().map(|(_, record)| record)
    }

    /// Returns the site with this key.
    pub fn site(&self, key: Key) -> Option<&Site> {
        self.tls_record(key)?.site()
    }

    /// Returns all sites, including those whose route is gone.
    pub fn sites(&self) -> impl Iterator<Item = (Key, &Site)> {
        self.tls_records(tls::KEYS)
            .filter_map(|(key, record)| Some((key, record.site()?)))
    }

    /// Returns the cluster's account at an ACME directory.
    pub fn acme_account(&self, directory: &str) -> Option<&Account> {
        if let TlsRecord::Account(account) = self.tls_record(Account::key_of(directory))? {
            Some(account)
        } else {
            None
        }
    }

    /// Returns the root of the private CA.
    pub fn private_root(&self) -> Option<&Certificate> {
        if let TlsRecord::Root(root) = self.tls_record(TlsRecord::ROOT)? {
            Some(root)
        } else {
            None
        }
    }

    /// Returns the stamp that a [`TlsChange`] has to expect.
    pub fn tls_version(&self, key: Key) -> Option<Stamp> {
        if self.is_removed(&key) {
            return None;
        }
        self.stamp(&key)
    }

    /// Returns the change that stores a record; `None` if it is stored already.
    pub fn tls_change(&self, record: impl Into<TlsRecord>) -> Option<TlsChange> {
        let record = record.into();
        let key = record.key();
        if self.tls_record(key) == Some(&record) {
            return None;
        }

        Some(TlsChange {
            key,
            expected: self.tls_version(key),
            record: Some(record),
        })
    }
}
