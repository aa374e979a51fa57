"use strict";

const { cancel, cancelJobStatement, cancelStatement } = require("./lib/cancel.js");
const { enqueue, insertStatement } = require("./lib/enqueue.js");
const { LitepostError } = require("./lib/errors.js");
const { claim, inboxSchema } = require("./lib/inbox.js");
const { jobStatus, jobStatusStatement } = require("./lib/job-status.js");
const { defineJobs } = require("./lib/jobs.js");
const { migrate, tables } = require("./lib/migrate.js");

module.exports = {
  LitepostError,
  cancel,
  cancelJobStatement,
  cancelStatement,
  claim,
  defineJobs,
  enqueue,
  inboxSchema,
  insertStatement,
  jobStatus,
  jobStatusStatement,
  migrate,
  tables,
};
