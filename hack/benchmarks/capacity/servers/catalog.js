// Keeps a catalog in memory, and answers GET /NUMBER with that page. Every sixth page consists of objects, and the others are text.
const fs = require("node:fs");
const http = require("node:http");

const text = fs.readFileSync("/data/pages");
const pages = [];
for (let start = 0, end; (end = text.indexOf(10, start)) >= 0; start = end + 1) {
  const line = text.subarray(start, end);
  pages.push(pages.length % 6 ? line : JSON.parse(line.toString("latin1")));
}

const server = http.createServer((request, response) => {
  const page = pages[Number(request.url.slice(1))];
  response.end(Buffer.isBuffer(page) ? page : JSON.stringify(page));
});
server.listen(8000);
