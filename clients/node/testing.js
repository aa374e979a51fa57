"use strict";

const { deliver } = require("./lib/deliver.js");
const { readEvents, reset } = require("./lib/testing.js");

module.exports = { deliver, readEvents, reset };
