import { openShop, placeOrder } from "./orders.js";

console.log(`placed order ${placeOrder(openShop("shop.db"), 4999)}`);
