"use strict";

const { enqueue, insertStatement } = require("./lib/enqueue.js");
const { LitepostError } = require("./lib/errors.js");
const { claim, inboxSchema } = require("./lib/inbox.js");
const { migrate, tables } = require("./lib/migrate.js");

module.exports = { LitepostError, claim, enqueue, inboxSchema, insertStatement, migrate, tables };
