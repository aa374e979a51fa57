"use strict";

const { readEvents, reset } = require("./lib/testing.js");

module.exports = { readEvents, reset };
