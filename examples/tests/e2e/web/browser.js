// Uses the pages in Chromium, for the tests in `web.rs`: node browser.js TEST URL. With SCREENSHOTS=DIR, it also saves pictures.
'use strict';

const assert = require('node:assert/strict');
const { execSync } = require('node:child_process');
const { existsSync } = require('node:fs');
const { chromium } = require('playwright-core');

const DESKTOP = { width: 1280, height: 900 };
const PHONE = { width: 375, height: 740 };
/** Several elections at the longest delay fit into this time. */
const DEADLINE_MS = 60_000;

let page;

const see = (selector, hasText) => page.locator(selector, { hasText }).first().waitFor({ state: 'attached' });
const seeCount = (selector, count) =>
  page.waitForFunction(([selector, count]) => document.querySelectorAll(selector).length === count, [selector, count]);
const click = name => page.getByRole('button', { name, exact: true }).click();
const server = id => `#map [data-server="${id}"]`;

async function controls() {
  // The page begins without a delay, so that choice comes last.
  for (const delay of [50, 200, 500, 0]) {
    console.log(`a delay of ${delay} ms`);
    await changeDelay(delay);
    await putAndGet(`${delay}`);
    await cutLinks(delay);
    await replaceLeader(delay);
    await loseMajority();
    for (const span of ['3600', '300', '30']) {
      await page.selectOption('#span', span);
      await see('#lanes .lane.leader');
    }
    if (delay === 500) await divergeAndHeal();
    assert.equal(await page.textContent('#failure'), '');
  }
  await page.getByRole('link', { name: 'lesson' }).click();
  await see('#position', 'Step 1 of');
  await page.getByRole('link', { name: 'live cluster' }).click();
  await healthyLeader();
  await page.route('**/state', route => route.abort());
  await see('#headline', 'unknown');
}

/** Waits for a leader of a later term: for a moment, the page still shows the last responses from before the restart. */
async function changeDelay(delay) {
  await healthyLeader();
  await see('#headline', 'leads in term');
  const term = Number((await page.textContent('#headline')).match(/term (\d+)/)[1]);
  await page.selectOption('#delay', `${delay}`);
  await see('#events', `restart with a message delay of ${delay} ms`);
  await page.waitForFunction(term => document.querySelector('#headline').textContent.match(/leads in term (\d+)/)?.[1] > term, term);
}

/** Waits until all five servers run and show the same committed log. Returns the id of the leader. */
async function healthyLeader() {
  const leader = await page.waitForFunction(() => {
    const labels = id => [...document.querySelectorAll(`#logs [aria-label^="Server ${id},"]`)].map(entry => entry.ariaLabel.slice(9));
    const logs = new Set([1, 2, 3, 4, 5].map(id => labels(id).join()));
    const isSettled = logs.size === 1 && !document.querySelector('#logs .entry:not(.committed), #map .cut');
    return isSettled && document.querySelectorAll('#map .follower').length === 4 && document.querySelector('#map .leader')?.dataset.server;
  });
  return Number(await leader.jsonValue());
}

async function putAndGet(value) {
  await healthyLeader();
  await page.getByLabel('Key').fill("'delay'");
  await page.getByLabel('Value').fill(value);
  await click('Put');
  await see('#answer', 'Committed in block');
  await see('#blocks .requests', `put 'delay' ${value}`);
  await click('Get');
  await see('#answer', new RegExp(`^${value}$`));
  const rows = await page.$$eval('#blocks tr', rows => rows.map(row => ({ previous: row.cells[2].textContent, hash: row.cells[3].textContent })));
  assert.deepEqual(rows.slice(0, -1).map(row => row.previous), rows.slice(1).map(row => row.hash));
}

async function cutLinks(delay) {
  const leader = await healthyLeader();
  const follower = leader % 5 + 1;
  const [a, b] = [leader, follower].sort();
  await page.click(`[data-link="${a} ${b}"]`);
  await see('#headline', `Server ${follower} is cut off from it`);
  await seeCount('#map [data-kind=pre_vote_refusal]', 3);
  await checkLayout(`live-refusals-${delay}`);
  await click(`Cut the link between servers ${a} and ${b}`);
  await seeCount('#map .cut', 0);
  for (const cutLinks of [4, 0]) {
    await click(`Cut all links of server ${follower}`);
    await seeCount('#map .cut', cutLinks);
  }
}

async function replaceLeader(delay) {
  const leader = await healthyLeader();
  // With a shorter delay, an election may fit between two polls.
  const phases = delay >= 200 ? ['.pre-candidate', '[data-kind=pre_vote]', '.candidate', '[data-kind=vote]'] : [];
  const seen = phases.map(phase => page.waitForFunction(phase => document.querySelector(`#map ${phase}`), phase));
  await page.click(server(leader));
  await see(server(leader), 'not running');
  await Promise.all(seen);
  await see('#headline', new RegExp(`leads in term \\d+. Server ${leader} is not running`));
  await page.press(server(leader), 'Enter');
}

async function loseMajority() {
  await healthyLeader();
  await click('Cut the link between servers 1 and 5');
  for (const id of [1, 2, 3]) await page.click(server(id));
  await see('#headline', '2 of 5 voters are known to work; 3 are needed');
  await click('Repair');
  await healthyLeader();
}

/** A leader that is cut off appends a block, which a later leader replaces. This needs a delay at which it does not step down first. */
async function divergeAndHeal() {
  await putAndGet('1');
  const leader = await healthyLeader();
  await click(`Cut all links of server ${leader}`);
  await see('#headline', 'cannot reach a majority');
  await click('Put');
  const label = await page.locator(`#logs .entry:not(.committed)[aria-label^="Server ${leader},"]`).first().getAttribute('aria-label');
  const [, index, term] = label.match(/\d+/g);
  await seeCount(`#logs .committed[aria-label*="index ${index},"]`, 4);
  const lostBlock = `#logs [aria-label*="index ${index}, term ${term}"]`;
  await seeCount(lostBlock, 1);
  await checkLayout('live-diverged');
  await click('Repair');
  await seeCount(lostBlock, 0);
}

async function readOnly() {
  await see('#where', 'read-only view from server 1');
  await see('#headline', 'leads in term');
  for (const id of [1, 2, 3]) await see(`#logs .committed[aria-label^="Server ${id},"]`);
  assert.equal(await page.getByRole('button').count(), 0);
  assert.doesNotMatch(await page.content(), /secret/);
  await checkLayout('read-only');
}

async function lesson() {
  const scenes = await page.locator('#scene option').count();
  assert.equal(scenes, 8);
  assert(await page.isDisabled('#back'));
  for (let scene = 1; scene <= scenes; scene++) {
    const steps = Number((await page.textContent('#position')).split(' ').at(-1));
    for (let step = 1; step <= steps; step++) {
      await checkStep(scene, step);
      await page.keyboard.press('ArrowRight');
    }
  }
  assert(await page.isDisabled('#next'));

  await page.clock.install();
  const moves = [
    [() => page.selectOption('#scene', { index: 5 }), 1],
    [() => click('Next'), 2],
    [() => page.keyboard.press('ArrowLeft'), 1],
    [() => page.keyboard.press('p'), 2],
    [() => page.clock.fastForward(60_000), 3],
    [() => click('Pause'), 3],
    [() => page.clock.fastForward(60_000), 3],
    [() => click('Back'), 2],
    [() => page.click('#function'), 2],
    [() => page.reload(), 2],
  ];
  for (const [move, step] of moves) {
    await move();
    await page.waitForURL(url => url.hash === `#6.${step}`);
    await see('#position', `Step ${step} of`);
  }
}

async function checkStep(scene, step) {
  await page.waitForURL(url => url.hash === `#${scene}.${step}`);
  assert.match(await page.textContent('#text'), /\w.*\.\)?$/);
  await see('#source', `fn ${await page.textContent('#function')}(`);
  for (const link of ['#file', '#script']) assert(existsSync(new URL(await page.getAttribute(link, 'href'), page.url())));
  const { servers, messages } = await page.evaluate('steps[position]');
  await seeCount('#map .server', servers.length);
  await seeCount('#map .message', messages.length);
  await seeCount('#logs .entry', servers.flatMap(server => server.terms).length);
  await checkLayout(`lesson-${scene}-${step}`);
}

/** Checks that the page fits the width of a phone and of a desktop, and shows no missing value. */
async function checkLayout(name) {
  for (const [viewport, colorScheme] of [[PHONE, 'dark'], [DESKTOP, 'light']]) {
    await page.setViewportSize(viewport);
    await page.emulateMedia({ colorScheme });
    await page.waitForFunction(width => document.documentElement.scrollWidth <= width, viewport.width);
    assert.doesNotMatch(await page.innerText('main'), /undefined|null|NaN/);
    if (process.env.SCREENSHOTS) await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}-${colorScheme}.png`, fullPage: true });
  }
}

async function main(test, url) {
  const browser = await chromium.launch({ executablePath: execSync('command -v chromium').toString().trim() });
  try {
    page = await browser.newPage({ viewport: DESKTOP, offline: url.startsWith('file:') });
    page.setDefaultTimeout(DEADLINE_MS);
    page.on('pageerror', error => assert.fail(error));
    await page.goto(url);
    await see('#map .server');
    await { controls, readOnly, lesson }[test]();
  } catch (error) {
    console.log(await page.innerText('body'));
    throw error;
  } finally {
    await browser.close();
  }
}

main(...process.argv.slice(2));
